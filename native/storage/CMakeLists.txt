find_path(ZSTD_HEADER zstd.h)
find_library(ZSTD_LIBRARY zstd)
if(NOT ZSTD_HEADER OR NOT ZSTD_LIBRARY)
  message(FATAL_ERROR "cw-snapshot needs libzstd and its header: apt-get install libzstd-dev, or dnf install libzstd-devel")
endif()

# Loaded by storage/format/native.py.
add_library(cwstorage SHARED chunk_id.c cipher.c cut.c decode.c deliver.c encode.c gather.c id_set.c planes.c
  word_patch.c)
include(blake3.cmake)
target_link_libraries(cwstorage PRIVATE ${ZSTD_LIBRARY})
target_include_directories(cwstorage PRIVATE ${ZSTD_HEADER})
if(CW_SHIP_ZSTD)
  # In a folder of its own: jobs that use the net plugin may have native/ on their library path.
  file(REAL_PATH ${ZSTD_LIBRARY} zstd)
  install(FILES ${zstd} DESTINATION cw_snapshot/native/zstd RENAME libzstd.so.1)
  set_target_properties(cwstorage PROPERTIES INSTALL_RPATH "$ORIGIN/zstd")
endif()
# Without it their loops are not unrolled or vectorized.
set_source_files_properties(cut.c encode.c planes.c word_patch.c PROPERTIES COMPILE_OPTIONS -O3)
install(TARGETS cwstorage LIBRARY DESTINATION cw_snapshot/native)
