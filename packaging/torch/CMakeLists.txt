# The wheel cw-snapshot-torch. It needs no compiler and no headers on the machine.
cmake_minimum_required(VERSION 3.25)

# A release brings its own compiler, and zstd (packaging/wheels.py).
if(NOT CMAKE_C_COMPILER)
  cmake_host_system_information(RESULT arch QUERY OS_PLATFORM)
  if(NOT CMAKE_HOST_LINUX OR NOT arch MATCHES "^(x86_64|aarch64)$")
    message(FATAL_ERROR "cw-snapshot-torch is written for Linux on x86_64 and aarch64, not for "
                        "${CMAKE_HOST_SYSTEM_NAME} on ${arch}")
  endif()
  execute_process(COMMAND ${Python_EXECUTABLE} -c "import ziglang; print(ziglang.__path__[0], end='')"
                  OUTPUT_VARIABLE zig COMMAND_ERROR_IS_FATAL ANY)
  # With a target, zig uses its own headers, and no instructions that only this processor has.
  # The home folder, where zig keeps its cache by default, may be missing or read-only.
  file(WRITE ${CMAKE_BINARY_DIR}/cc "#!/bin/sh
export ZIG_GLOBAL_CACHE_DIR='${CMAKE_BINARY_DIR}/zig' ZIG_LOCAL_CACHE_DIR='${CMAKE_BINARY_DIR}/zig'
exec '${zig}/zig' cc -target ${arch}-linux-gnu.2.28 -O2 -s \"$@\"
")
  file(CHMOD ${CMAKE_BINARY_DIR}/cc PERMISSIONS OWNER_READ OWNER_WRITE OWNER_EXECUTE)
  set(CMAKE_C_COMPILER ${CMAKE_BINARY_DIR}/cc)
  set(CMAKE_LINK_DEPENDS_USE_LINKER OFF)  # zig lacks the option
  # The flags of the image are meant for another compiler.
  set(ENV{CFLAGS} "")
  set(ENV{LDFLAGS} "")

  # apt and rpm need this library themselves, so nearly every machine has it. Few have its header.
  cmake_path(SET prefix NORMALIZE "${Python_EXECUTABLE}/../../lib")
  find_file(ZSTD_LIBRARY libzstd.so.1 NO_DEFAULT_PATH
            PATHS /usr/lib/${arch}-linux-gnu /lib/${arch}-linux-gnu /usr/lib64 /usr/lib ${prefix})
  if(NOT ZSTD_LIBRARY)
    message(FATAL_ERROR "cw-snapshot-torch needs libzstd.so.1: apt-get install libzstd1, or dnf install libzstd")
  endif()
  set(ZSTD_HEADER ${CMAKE_CURRENT_SOURCE_DIR})
  set(CW_SHIP_ZSTD ON)
  # BLAKE3's source serves, but not its library: the folder of that header would bring the machine's libc.
  set(BLAKE3_HEADER OFF)
endif()

project(cw-snapshot-torch LANGUAGES C)
set(CMAKE_C_STANDARD 11)
set(CMAKE_C_VISIBILITY_PRESET hidden)
# A function that this libzstd lacks must fail the build, not a save.
add_link_options(-Wl,-z,defs)
link_libraries(${CMAKE_DL_LIBS})

cmake_path(SET source NORMALIZE ${CMAKE_CURRENT_SOURCE_DIR}/../..)
add_subdirectory(${source}/native/storage storage)

set(package ${source}/src/cw_snapshot)
install(FILES ${package}/__init__.py ${package}/_text.py DESTINATION cw_snapshot)
install(DIRECTORY ${package}/_system ${package}/errors ${package}/tensors ${package}/torch ${source}/storage
        DESTINATION cw_snapshot FILES_MATCHING PATTERN "*.py" PATTERN __pycache__ EXCLUDE)
install(FILES finder.py DESTINATION ${SKBUILD_PLATLIB_DIR} RENAME cw_snapshot.py)
if(CW_LICENCES)
  install(DIRECTORY ${CW_LICENCES}/ DESTINATION cw_snapshot/native/licenses)
endif()
