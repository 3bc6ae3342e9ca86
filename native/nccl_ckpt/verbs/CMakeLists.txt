# The verbs library under NCCL. Its soname makes NCCL's dlopen("libmlx5.so") find it too.
file(GLOB sources CONFIGURE_DEPENDS *.c)
add_library(cwverbs MODULE ${sources})
find_package(Threads REQUIRED)
target_link_libraries(cwverbs PRIVATE Threads::Threads)
target_link_options(cwverbs PRIVATE -Wl,-soname,libmlx5.so
                    -Wl,--version-script=${CMAKE_CURRENT_SOURCE_DIR}/exports.map)
set_target_properties(cwverbs PROPERTIES LINK_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/exports.map)
install(TARGETS cwverbs LIBRARY DESTINATION cw_snapshot/native)
