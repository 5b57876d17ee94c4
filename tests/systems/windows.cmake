# Builds for Windows on x86-64 with Debian's MinGW. Only its variant "posix" has std::thread.
set(CMAKE_SYSTEM_NAME Windows)
set(CMAKE_SYSTEM_PROCESSOR AMD64)
set(CMAKE_CXX_COMPILER x86_64-w64-mingw32-g++-posix)
if(GRADQUORUM_BUILD_TESTS) # The search for Python would use it too.
  set(CMAKE_CROSSCOMPILING_EMULATOR wine)
endif()
