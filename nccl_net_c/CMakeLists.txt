# The NCCL net plugin. It is loaded into processes with a C++ library of their own, so it brings its own and
# exports only NCCL's tables. It stays loaded, because NCCL before 2.28 never says that it has finished.
file(GLOB sources CONFIGURE_DEPENDS *.cc)
add_library(nccl-net-cwsnap MODULE ${sources})
find_package(Threads REQUIRED)
target_link_libraries(nccl-net-cwsnap PRIVATE Threads::Threads)
target_link_options(nccl-net-cwsnap PRIVATE -static-libstdc++ -static-libgcc -Wl,-z,nodelete
                    -Wl,--version-script=${CMAKE_CURRENT_SOURCE_DIR}/exports.map)
set_target_properties(nccl-net-cwsnap PROPERTIES LINK_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/exports.map)
install(TARGETS nccl-net-cwsnap LIBRARY DESTINATION cw_snapshot/native)
