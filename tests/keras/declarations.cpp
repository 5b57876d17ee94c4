/// Compiles only if our declarations of TensorFlow's C API agree with its headers.
#include "tensorflow.hpp"
#include "tensorflow/c/kernels_experimental.h"
#include "tensorflow/c/ops.h"

using namespace gradquorum::tf;

/// A type as the calling convention sees it: a struct is opaque, and an enum is an int.
template <class T>
struct Plain {
  using type = std::conditional_t<std::is_class_v<T>, void, std::conditional_t<std::is_enum_v<T>, int, T>>;
};
template <class T>
struct Plain<T*> {
  using type = typename Plain<T>::type*;
};
template <class Result, class... Arguments>
struct Plain<Result(Arguments...)> {
  using type = typename Plain<Result>::type(typename Plain<Arguments>::type...);
};

#define COMPARE(name, ...) static_assert(std::is_same_v<Plain<__VA_ARGS__>::type, Plain<decltype(TF_##name)>::type>, #name);
GRADQUORUM_TF_FUNCTIONS(COMPARE)

static_assert(sizeof(TF_Code) == sizeof(int) && sizeof(TF_DataType) == sizeof(int));
static_assert(+ok == TF_OK && +invalid_argument == TF_INVALID_ARGUMENT);
static_assert(+resource_exhausted == TF_RESOURCE_EXHAUSTED && +internal == TF_INTERNAL);
static_assert(data_type<float>().code == TF_FLOAT && data_type<double>().code == TF_DOUBLE);
static_assert(data_type<bool>().code == TF_BOOL && data_type<std::int64_t>().code == TF_INT64);
static_assert(data_type<std::int32_t>().code == TF_INT32 && float16_code == TF_HALF);
