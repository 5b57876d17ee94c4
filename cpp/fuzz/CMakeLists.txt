# The libFuzzer targets: a project of its own, because only clang builds them. `make fuzz` does.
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

set(sanitizers -fsanitize=fuzzer,address,undefined -fno-sanitize-recover=all -fno-omit-frame-pointer -g)
file(GLOB sources CONFIGURE_DEPENDS "${CMAKE_CURRENT_SOURCE_DIR}/*.cpp")
foreach(source IN LISTS sources)
  get_filename_component(name ${source} NAME_WE)
  add_executable(fuzz_${name} ${source})
  target_include_directories(fuzz_${name} PRIVATE "${CMAKE_CURRENT_SOURCE_DIR}/../include" "${CMAKE_CURRENT_SOURCE_DIR}/../tests")
  target_link_libraries(fuzz_${name} PRIVATE Threads::Threads)
  target_compile_definitions(fuzz_${name} PRIVATE FUZZING_BUILD_MODE_UNSAFE_FOR_PRODUCTION)  # See threshold.hpp.
  target_compile_options(fuzz_${name} PRIVATE -O1 -ffp-contract=off -Wall -Wextra ${sanitizers})
  target_link_options(fuzz_${name} PRIVATE ${sanitizers})
endforeach()
