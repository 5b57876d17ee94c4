# Two independent parts:
#   the Python extension gradquorum._native   (GRADQUORUM_PYTHON: AUTO, ON or OFF)
#   the C++ tests, which need no Python        (GRADQUORUM_BUILD_TESTS)
#
# If no compiler can build the kernels, the package installs without its extension and uses the reference engine. Only
# the search for a compiler and cpp/probe.cpp may trigger that fallback. Any later error fails the install.

cmake_minimum_required(VERSION 3.18...4.0)
project(gradquorum LANGUAGES NONE)

set(GRADQUORUM_PYTHON AUTO CACHE STRING "Build the Python extension: AUTO (if a C++ compiler can), ON or OFF")
set_property(CACHE GRADQUORUM_PYTHON PROPERTY STRINGS AUTO ON OFF)
option(GRADQUORUM_BUILD_TESTS "Build every cpp/tests/*.cpp as a test" OFF)
set(GRADQUORUM_SANITIZE "" CACHE STRING "Sanitizers as for -fsanitize, e.g. address,undefined or thread")

if(NOT CMAKE_BUILD_TYPE AND NOT CMAKE_CONFIGURATION_TYPES)
  set(CMAKE_BUILD_TYPE Release CACHE STRING "Build type" FORCE)
endif()

# --- compiler ---------------------------------------------------------------------------------------------------------

if(NOT GRADQUORUM_PYTHON AND NOT GRADQUORUM_BUILD_TESTS)
  message(STATUS "gradquorum: nothing native was asked for")
  return()
endif()

include(CheckLanguage)
check_language(CXX)
if(NOT CMAKE_CXX_COMPILER)
  if(DEFINED ENV{CXX} AND NOT "$ENV{CXX}" STREQUAL "")
    message(FATAL_ERROR "gradquorum: the environment says CXX=$ENV{CXX}, but that compiler does not work. "
                        "Correct or unset CXX.")
  elseif(GRADQUORUM_BUILD_TESTS OR NOT GRADQUORUM_PYTHON STREQUAL "AUTO")
    message(FATAL_ERROR "gradquorum: no C++ compiler found, and GRADQUORUM_PYTHON=${GRADQUORUM_PYTHON}, "
                        "GRADQUORUM_BUILD_TESTS=${GRADQUORUM_BUILD_TESTS} need one.")
  endif()
  message(STATUS "gradquorum: no C++ compiler found; installing without the native engine. "
                 "The reference engine gives the same results, slowly.")
  return()
endif()

enable_language(CXX)
if(CMAKE_SIZEOF_VOID_P LESS 8)
  if(GRADQUORUM_BUILD_TESTS OR NOT GRADQUORUM_PYTHON STREQUAL "AUTO")
    message(FATAL_ERROR "gradquorum: the native engine needs a 64-bit system.")
  endif()
  message(STATUS "gradquorum: this is no 64-bit system; installing without the native engine.")
  return()
endif()
set(CMAKE_CXX_STANDARD 17)
set(CMAKE_CXX_EXTENSIONS OFF)

# Results must be bitwise identical on every machine, so there is no fused multiply-add, no reordering, and no
# -march=native. -fno-math-errno is needed because a square root that may set errno is not vectorized.
set(core_options -ffp-contract=off -fno-fast-math -fno-math-errno)
set(core_link_options "")
if(MINGW)
  set(core_link_options -static) # Python would not find MinGW's DLLs, even on the PATH.
  if(CMAKE_CXX_COMPILER_ID STREQUAL "GNU")
    # GCC spills AVX registers as if the stack were aligned for them, which it is not on Windows. The assembler can fix
    # that since binutils 2.38. The kernels also have more sections than a plain object file allows.
    list(APPEND core_options -Wa,-muse-unaligned-vector-move -Wa,-mbig-obj)
  endif()
endif()

if(MSVC) # This includes clang-cl, which would ignore the options above.
  set(can_build_kernels FALSE)
  set(probe_output "It takes the options of Microsoft's compiler.")
else()
  try_compile(can_build_kernels "${CMAKE_CURRENT_BINARY_DIR}/probe" "${CMAKE_CURRENT_SOURCE_DIR}/cpp/probe.cpp"
              COMPILE_DEFINITIONS ${core_options} LINK_OPTIONS ${core_link_options} OUTPUT_VARIABLE probe_output)
endif()
if(NOT can_build_kernels)
  set(unable "${CMAKE_CXX_COMPILER} cannot build the kernels, which need C++17 and the extensions of GCC or Clang")
  set(remedy "Install one of those, and name it in CXX.")
  if(WIN32)
    set(remedy "Install MinGW-w64's g++, put it on the PATH, and set CXX=g++.")
  endif()
  if(GRADQUORUM_BUILD_TESTS OR NOT GRADQUORUM_PYTHON STREQUAL "AUTO")
    message(STATUS "${probe_output}")
    message(FATAL_ERROR "gradquorum: ${unable}. ${remedy}")
  endif()
  message(STATUS "gradquorum: ${unable}; installing without the native engine. "
                 "The reference engine gives the same results, slowly. ${remedy}")
  return()
endif()

set(CMAKE_CXX_STANDARD_REQUIRED ON) # Set after the probe, or CMake would stop on an old compiler.
set(THREADS_PREFER_PTHREAD_FLAG ON)
find_package(Threads REQUIRED)

if(GRADQUORUM_SANITIZE)
  # Everything is instrumented, nanobind included. The first report ends the program, and names files and lines.
  add_compile_options(-fsanitize=${GRADQUORUM_SANITIZE} -fno-sanitize-recover=all -fno-omit-frame-pointer -g1)
  add_link_options(-fsanitize=${GRADQUORUM_SANITIZE})
  if(GRADQUORUM_SANITIZE MATCHES "address")
    add_compile_options(-Og) # Optimizing the instrumented kernels takes far longer than it saves the tests.
  endif()
endif()

# --- the core: headers only, no Python --------------------------------------------------------------------------------

add_library(gradquorum_core INTERFACE)
target_include_directories(gradquorum_core INTERFACE "${CMAKE_CURRENT_SOURCE_DIR}/cpp/include")
target_link_libraries(gradquorum_core INTERFACE Threads::Threads)
target_compile_options(gradquorum_core INTERFACE $<$<CONFIG:Release>:-O3> ${core_options} -Wall -Wextra)
target_link_options(gradquorum_core INTERFACE ${core_link_options})

# --- C++ tests --------------------------------------------------------------------------------------------------------

if(GRADQUORUM_BUILD_TESTS)
  enable_testing()
  include(cpp/tests/shared/shared.cmake)
  target_link_libraries(test_support PUBLIC gradquorum_core)
  # Unless it is optimized, the model takes longer than the code that it checks.
  set_source_files_properties(cpp/tests/shared/model.cpp PROPERTIES COMPILE_OPTIONS -O2)
  file(GLOB test_sources CONFIGURE_DEPENDS "${CMAKE_CURRENT_SOURCE_DIR}/cpp/tests/*.cpp")
  foreach(source IN LISTS test_sources)
    get_filename_component(test ${source} NAME_WE)
    add_executable(cpp_${test} ${source})
    target_link_libraries(cpp_${test} PRIVATE test_support)
    add_test(NAME ${test} COMMAND cpp_${test})
    set_tests_properties(${test} PROPERTIES TIMEOUT 600)
  endforeach()
  set_tests_properties(unit PROPERTIES COST 100) # Start the longest test first, so that the others run in parallel.
  # `make guard` counts this program's instructions. It is built only on request.
  add_executable(instructions EXCLUDE_FROM_ALL cpp/guard/instructions.cpp)
  target_include_directories(instructions PRIVATE cpp/tests)
  target_link_libraries(instructions PRIVATE gradquorum_core)
endif()

# --- Python extension -------------------------------------------------------------------------------------------------

if(GRADQUORUM_PYTHON)
  # scikit-build-core requests SABIModule on Python 3.12 and later, so that one abi3 wheel serves all those versions.
  find_package(Python 3.11 COMPONENTS Interpreter Development.Module ${SKBUILD_SABI_COMPONENT})
  if(NOT Python_FOUND)
    message(FATAL_ERROR "gradquorum: there is a C++ compiler, but the headers of Python 3.11 or newer were not found. "
                        "Install them (python3-dev on Debian and Ubuntu), or install without the native engine: "
                        "pip install -Ccmake.define.GRADQUORUM_PYTHON=OFF ...")
  endif()
  find_package(nanobind CONFIG REQUIRED)

  file(GLOB bind_sources CONFIGURE_DEPENDS "${CMAKE_CURRENT_SOURCE_DIR}/cpp/bind/*.cpp")
  set(module_options STABLE_ABI NB_STATIC NOMINSIZE) # without NOMINSIZE nanobind compiles with -Os
  if(GRADQUORUM_SANITIZE)
    list(APPEND module_options NOSTRIP)
  endif()
  if(MINGW)
    add_compile_definitions(MS_WIN64=) # Older headers of Python define it only for Microsoft's compiler.
  endif()
  nanobind_add_module(_native ${module_options} ${bind_sources})
  target_link_libraries(_native PRIVATE gradquorum_core ${CMAKE_DL_LIBS})
  install(TARGETS _native LIBRARY DESTINATION gradquorum)

  # The module contains parts of nanobind and robin-map, whose licenses must be distributed with it.
  file(GLOB nanobind_license "${nanobind_DIR}/../../nanobind-*.dist-info/licenses/LICENSE")
  set(robin_map "${nanobind_DIR}/../ext/robin_map/include/tsl/robin_hash.h")
  if(nanobind_license AND EXISTS "${robin_map}")
    file(READ "${nanobind_license}" nanobind_license)
    file(READ "${robin_map}" robin_license LIMIT 4096)
    string(FIND "${robin_license}" "*/" end)
    string(SUBSTRING "${robin_license}" 0 ${end} robin_license)
    file(WRITE "${CMAKE_CURRENT_BINARY_DIR}/LICENSES.txt"
         "_native contains parts of nanobind:\n\n${nanobind_license}\n\nand of robin-map:\n\n${robin_license}*/\n")
    if(MINGW) # MinGW's winpthreads is linked in too. Its header starts with its licenses.
      find_file(winpthreads_header pthread.h PATHS ${CMAKE_CXX_IMPLICIT_INCLUDE_DIRECTORIES} NO_DEFAULT_PATH)
    endif()
    if(winpthreads_header)
      file(READ "${winpthreads_header}" winpthreads_license)
      string(FIND "${winpthreads_license}" "\n#" end)
      string(SUBSTRING "${winpthreads_license}" 0 ${end} winpthreads_license)
      file(APPEND "${CMAKE_CURRENT_BINARY_DIR}/LICENSES.txt" "\nand of MinGW-w64's winpthreads:\n\n${winpthreads_license}\n")
    endif()
    install(FILES "${CMAKE_CURRENT_BINARY_DIR}/LICENSES.txt" DESTINATION gradquorum)
  else()
    message(WARNING "The licences of nanobind and robin-map were not found beside ${nanobind_DIR}: add them to what you distribute")
  endif()
endif()
