# The code that the tests and the fuzzers share. A program gets only the files that it uses, which matters to a fuzzer:
# it scans the coverage counters of all its code after each input.
file(GLOB shared_sources CONFIGURE_DEPENDS "${CMAKE_CURRENT_LIST_DIR}/*.cpp")
add_library(test_support STATIC ${shared_sources})
target_compile_options(test_support PUBLIC "-include${CMAKE_CURRENT_LIST_DIR}/row_sums.hpp")
