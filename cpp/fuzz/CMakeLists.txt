# The libFuzzer targets. They are a separate project, because only clang can build them. Run them with `make fuzz`.
cmake_minimum_required(VERSION 3.18...4.0)
project(gradquorum_fuzz LANGUAGES CXX)

if(NOT CMAKE_CXX_COMPILER_ID MATCHES "Clang")
  message(FATAL_ERROR "gradquorum: libFuzzer comes with clang, but the compiler here is ${CMAKE_CXX_COMPILER_ID}. "
                      "Name one with -DCMAKE_CXX_COMPILER=clang++")
endif()
set(CMAKE_CXX_STANDARD 17)
set(CMAKE_CXX_STANDARD_REQUIRED ON)
set(CMAKE_CXX_EXTENSIONS OFF)
find_package(Threads REQUIRED)

set(sanitizers -fsanitize=fuzzer,address,undefined -fno-sanitize-recover=all -fno-omit-frame-pointer -gline-tables-only)
include_directories(../include ../tests)
add_compile_definitions(FUZZING_BUILD_MODE_UNSAFE_FOR_PRODUCTION)  # See threshold.hpp.
add_compile_options(-O1 -ffp-contract=off -Wall -Wextra ${sanitizers})
add_link_options(${sanitizers})
include(../tests/shared/shared.cmake)

file(GLOB sources CONFIGURE_DEPENDS "${CMAKE_CURRENT_SOURCE_DIR}/*.cpp")
foreach(source IN LISTS sources)
  get_filename_component(name ${source} NAME_WE)
  add_executable(fuzz_${name} ${source})
  target_link_libraries(fuzz_${name} PRIVATE test_support Threads::Threads)
endforeach()
