# A program that links to `row_sums` does not compile those kernels again.
add_library(row_sums STATIC "${CMAKE_CURRENT_LIST_DIR}/row_sums.cpp")
target_compile_options(row_sums INTERFACE "-include${CMAKE_CURRENT_LIST_DIR}/row_sums.hpp")
