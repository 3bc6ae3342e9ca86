find_path(ZSTD_HEADER zstd.h)
find_library(ZSTD_LIBRARY zstd)
if(NOT ZSTD_HEADER OR NOT ZSTD_LIBRARY)
  message(FATAL_ERROR "cw-snapshot needs libzstd and its header: apt-get install libzstd-dev")
endif()

# Loaded by storage/native.py.
add_library(cwstorage SHARED planes.c decode.c)
target_link_libraries(cwstorage PRIVATE ${ZSTD_LIBRARY})
# Without it the loops are not vectorized and take three times as long.
set_source_files_properties(planes.c PROPERTIES COMPILE_OPTIONS -O3)
install(TARGETS cwstorage LIBRARY DESTINATION cw_snapshot/native)
