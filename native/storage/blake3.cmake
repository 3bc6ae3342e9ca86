# Gives the target cwstorage BLAKE3's own C implementation: from its source folder, which Debian ships with the
# Rust crate, or else as a library. Without either, chunk_id.c calls back into Python.
file(GLOB crates /usr/share/cargo/registry/blake3-*/c)
find_path(BLAKE3_SOURCE blake3_dispatch.c PATHS ${crates} NO_DEFAULT_PATH)
find_path(BLAKE3_HEADER blake3.h)
find_library(BLAKE3_LIBRARY blake3)

if(BLAKE3_SOURCE)
  set(sources blake3.c blake3_dispatch.c blake3_portable.c)
  if(CMAKE_SYSTEM_PROCESSOR STREQUAL "x86_64")
    foreach(instructions sse2 sse41 avx2 avx512)
      list(APPEND sources blake3_${instructions}_x86-64_unix.S)
    endforeach()
  else()
    list(APPEND sources blake3_neon.c)
  endif()
  list(TRANSFORM sources PREPEND ${BLAKE3_SOURCE}/)
  # The C compiler assembles too, so a cross build names no assembler. Warnings in this code are not ours to mend.
  set_source_files_properties(${sources} PROPERTIES LANGUAGE C
                              COMPILE_OPTIONS "-O3;-w;-ffile-prefix-map=${BLAKE3_SOURCE}=blake3")
  foreach(source ${sources})
    if(source MATCHES "\\.S$")
      set_property(SOURCE ${source} APPEND PROPERTY COMPILE_OPTIONS -xassembler-with-cpp)
    endif()
  endforeach()
  target_sources(cwstorage PRIVATE ${sources})
  target_include_directories(cwstorage SYSTEM PRIVATE ${BLAKE3_SOURCE})
  target_compile_definitions(cwstorage PRIVATE CW_HAS_BLAKE3)
  # The assembly files export their functions, and another copy of BLAKE3 in the process must not replace them.
  target_link_options(cwstorage PRIVATE -Wl,-Bsymbolic)
elseif(BLAKE3_HEADER AND BLAKE3_LIBRARY)
  target_link_libraries(cwstorage PRIVATE ${BLAKE3_LIBRARY})
  target_include_directories(cwstorage SYSTEM PRIVATE ${BLAKE3_HEADER})
  target_compile_definitions(cwstorage PRIVATE CW_HAS_BLAKE3)
else()
  message(WARNING "BLAKE3's C implementation was not found, so takes and restores will use many cores less well: "
                  "apt-get install librust-blake3-dev, or dnf install blake3-devel")
endif()
