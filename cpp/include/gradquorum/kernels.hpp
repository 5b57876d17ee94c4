// SIMD vector types, and the inner loops over contiguous values.
// Only dispatch.hpp includes this file, once per instruction set, with these macros defined:
//   GRADQUORUM_ISA      name of the namespace
//   GRADQUORUM_TARGET   the attribute that compiles a function for the instruction set
//   GRADQUORUM_FN       the same attribute, plus forced inlining
//   GRADQUORUM_VECTOR   size of a vector in bytes
// There is deliberately no include guard. All instruction sets give bitwise identical results, because the kernels only
// add, multiply, divide and convert.
//
// The template parameters are element types:
//   S   the storage type of the gradients
//   A   the accumulate type, in which sums are computed; it may be wider than S
//   D   the type of the destination

namespace gradquorum {
namespace GRADQUORUM_ISA {

/// A vector of N elements.
template <class T, int N>
struct VectorOf {
  typedef T type __attribute__((vector_size(sizeof(T) * N)));
};
/// The number of elements of A in a full vector.
template <class A>
inline constexpr int lanes = GRADQUORUM_VECTOR / static_cast<int>(sizeof(A));
/// A shorthand for the type that `VectorOf` defines.
template <class T, int N>
using Vector = typename VectorOf<T, N>::type;
/// A vector that fills one SIMD register.
template <class A>
using Wide = typename VectorOf<A, lanes<A>>::type;

/// Reads from a possibly unaligned address. SIMD vectors are not read with memcpy, because GCC would copy them in two
/// halves, which stalls the next load.
template <class T>
GRADQUORUM_FN void read(const unsigned char* from, T& to) {
  if constexpr (std::is_class_v<T>) {
    std::memcpy(&to, from, sizeof(T));
  } else {
    typedef T Unaligned __attribute__((aligned(1), may_alias));
    to = *reinterpret_cast<const Unaligned*>(from);
  }
}

/// Reads one vector of storage type S into the accumulate type A.
template <class S, class A>
GRADQUORUM_FN void load(const unsigned char* from, Wide<A>& to) {
  constexpr int n = lanes<A>;
  if constexpr (std::is_same_v<S, A>) {
    read(from, to);
  } else if constexpr (std::is_same_v<S, BF16>) {
    Vector<std::uint16_t, n> bits;
    read(from, bits);
    const Vector<std::uint32_t, n> shifted = __builtin_convertvector(bits, Vector<std::uint32_t, n>) << 16;
    to = __builtin_convertvector((Vector<float, n>)shifted, Wide<A>);
  } else if constexpr (std::is_same_v<S, F16>) {
#if GRADQUORUM_VECTOR == 32
    if constexpr (std::is_same_v<A, float>) {
      to = (Wide<A>)_mm256_cvtph_ps(_mm_loadu_si128(reinterpret_cast<const __m128i*>(from)));
    } else {
      to = (Wide<A>)_mm256_cvtps_pd(_mm_cvtph_ps(_mm_loadl_epi64(reinterpret_cast<const __m128i*>(from))));
    }
#else
    for (int i = 0; i < n; ++i) {
      F16 half;
      read(from + 2 * i, half);
      to[i] = widen<F16, A>(half);
    }
#endif
  } else if constexpr (std::is_same_v<S, float>) {
    Vector<float, n> floats;
    read(from, floats);
    to = __builtin_convertvector(floats, Wide<A>);
  } else {
    static_assert(std::is_same_v<S, std::int32_t>, "no such conversion");
    Vector<std::int32_t, n> ints;
    read(from, ints);
    to = (Wide<A>)__builtin_convertvector(ints, Vector<std::int64_t, n>);
  }
}

/// Writes a vector. With `stream`, the store is non-temporal, and `to` must be aligned to the vector's size.
template <class V>
GRADQUORUM_FN void write(unsigned char* to, const V& from, bool stream) {
#if defined(__x86_64__)
  if (stream) {
#if GRADQUORUM_VECTOR == 32
    if constexpr (sizeof(V) == 32) {
      _mm256_stream_si256(reinterpret_cast<__m256i*>(to), (__m256i)from);
      return;
    }
#endif
    if constexpr (sizeof(V) == 16) {
      _mm_stream_si128(reinterpret_cast<__m128i*>(to), (__m128i)from);
      return;
    }
  }
#endif
  (void)stream;
  typedef V Unaligned __attribute__((aligned(1), may_alias));
  *reinterpret_cast<Unaligned*>(to) = from;
}

/// Converts one vector from A to D, and writes it. Each element is rounded only once, to nearest with ties to even.
template <class A, class D>
GRADQUORUM_FN void store(unsigned char* to, const Wide<A>& from, bool stream) {
  constexpr int n = lanes<A>;
  if constexpr (std::is_same_v<A, D>) {
    write(to, from, stream);
  } else if constexpr (std::is_same_v<A, float> && std::is_same_v<D, BF16>) {
    const Vector<std::uint32_t, n> bits = (Vector<std::uint32_t, n>)from;
    const Vector<std::uint32_t, n> rounded = (bits + 0x7fffu + ((bits >> 16) & 1u)) >> 16;
    const Vector<std::uint32_t, n> mask =
        (Vector<std::uint32_t, n>)((bits & 0x7fffffffu) > 0x7f800000u);  // All ones in the NaN lanes.
    const Vector<std::uint32_t, n> chosen = (rounded & ~mask) | (((bits >> 16) | 0x40u) & mask);
    write(to, __builtin_convertvector(chosen, Vector<std::uint16_t, n>), stream);
#if GRADQUORUM_VECTOR == 32
  } else if constexpr (std::is_same_v<A, float> && std::is_same_v<D, F16>) {
    write(to, (Vector<std::uint16_t, n>)_mm256_cvtps_ph((__m256)from, _MM_FROUND_TO_NEAREST_INT), stream);
#endif
  } else if constexpr (std::is_same_v<D, F16> || std::is_same_v<D, BF16>) {
    for (int i = 0; i < n; ++i) {
      const D half = narrow<A, D>(from[i]);
      std::memcpy(to + 2 * i, &half, 2);
    }
  } else {
    write(to, __builtin_convertvector(from, Vector<D, n>), stream);
  }
}

/// Adds `count` elements of S to `sums`, or overwrites `sums` if `first` is set.
template <class S, class A, bool Weighted>
GRADQUORUM_TARGET void add_run(const unsigned char* from, std::size_t count, A weight, bool first, A* sums) {
  constexpr std::size_t n = lanes<A>;
  std::size_t i = 0;
  for (; i + n <= count; i += n) {
    Wide<A> row;
    load<S, A>(from + i * sizeof(S), row);
    if constexpr (Weighted) row *= weight;
    if (!first) {
      Wide<A> sum;
      read(reinterpret_cast<const unsigned char*>(sums + i), sum);
      row = sum + row;
    }
    write(reinterpret_cast<unsigned char*>(sums + i), row, false);
  }
  for (; i < count; ++i) {
    S value;
    read(from + i * sizeof(S), value);
    A wide = widen<S, A>(value);
    if constexpr (Weighted) wide *= weight;
    sums[i] = first ? wide : static_cast<A>(sums[i] + wide);
  }
}

/// Divides `count` sums by `divisor`, and writes them as D.
template <class A, class D>
GRADQUORUM_TARGET void finish_run(const A* sums, std::size_t count, A divisor, unsigned char* out) {
  const bool divide = divisor != A{1};
  constexpr std::size_t n = lanes<A>;
  std::size_t i = 0;
  for (; i + n <= count; i += n) {
    Wide<A> sum;
    read(reinterpret_cast<const unsigned char*>(sums + i), sum);
    if (divide) sum /= divisor;
    store<A, D>(out + i * sizeof(D), sum, false);
  }
  for (; i < count; ++i) {
    const D result = narrow<A, D>(divide ? static_cast<A>(sums[i] / divisor) : sums[i]);
    std::memcpy(out + i * sizeof(D), &result, sizeof(D));
  }
}

/// Returns whether all elements are finite. U is an unsigned integer of the element's size, and `exponent` is the bit
/// mask of the exponent field. An element is infinite or NaN exactly if all of those bits are set.
template <class U>
GRADQUORUM_TARGET bool finite_run(const unsigned char* from, std::size_t count, U exponent) {
  constexpr std::size_t n = lanes<U>;
  Wide<U> bad{};
  std::size_t i = 0;
  for (; i + n <= count; i += n) {
    Wide<U> bits;
    read(from + i * sizeof(U), bits);
    bad |= (Wide<U>)((bits & exponent) == exponent);
  }
  U any = 0;
  for (std::size_t k = 0; k < n; ++k) any = static_cast<U>(any | bad[k]);
  for (; i < count; ++i) {
    U bits;
    read(from + i * sizeof(U), bits);
    if ((bits & exponent) == exponent) any = 1;
  }
  return any == 0;
}

/// Copies with non-temporal prefetches and stores, which avoid filling the caches. `to` must be aligned to 64 bytes,
/// and `bytes` must be a multiple of 64.
GRADQUORUM_TARGET inline void stream_copy(unsigned char* to, const unsigned char* from, std::size_t bytes) {
  // The prefetch address can lie past the end of the array, so it is an integer and not a pointer.
  const std::uintptr_t ahead = reinterpret_cast<std::uintptr_t>(from) + 1024;
  for (std::size_t i = 0; i < bytes; i += 64) {
    __builtin_prefetch(reinterpret_cast<const char*>(ahead + i), 0, 0);
    Wide<std::uint64_t> part[64 / GRADQUORUM_VECTOR];
    for (std::size_t k = 0; k < 64 / GRADQUORUM_VECTOR; ++k) read(from + i + k * GRADQUORUM_VECTOR, part[k]);
    for (std::size_t k = 0; k < 64 / GRADQUORUM_VECTOR; ++k) write(to + i + k * GRADQUORUM_VECTOR, part[k], true);
  }
#if defined(__x86_64__)
  _mm_sfence();
#endif
}

}  // namespace GRADQUORUM_ISA
}  // namespace gradquorum
