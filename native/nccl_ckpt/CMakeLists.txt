# Preloaded into every process of a GPU job, so it brings its own C++ library and exports only what it wraps.
file(GLOB sources CONFIGURE_DEPENDS *.cc driver/*.cc fleet/*.cc graphs/*.cc keep/*.cc keep/imports/*.cc network/*.cc nvml/*.cc)
add_library(cwnccl SHARED ${sources})
find_package(Threads REQUIRED)
target_link_libraries(cwnccl PRIVATE Threads::Threads)
target_link_options(cwnccl PRIVATE -static-libstdc++ -static-libgcc -Wl,-z,nodelete -Wl,--gc-sections
                    -Wl,--version-script=${CMAKE_CURRENT_SOURCE_DIR}/exports.map)
set_target_properties(cwnccl PROPERTIES UNITY_BUILD ON UNITY_BUILD_BATCH_SIZE 0
                      LINK_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/exports.map)

add_library(nccl-soname SHARED soname.c)
set_target_properties(nccl-soname PROPERTIES OUTPUT_NAME nccl SOVERSION 2 LIBRARY_OUTPUT_DIRECTORY soname)
add_library(cwnccl-named MODULE by_name.c)
target_link_libraries(cwnccl-named PRIVATE cwnccl nccl-soname)
set_target_properties(cwnccl-named PROPERTIES INSTALL_RPATH $ORIGIN BUILD_WITH_INSTALL_RPATH ON)
install(TARGETS cwnccl cwnccl-named LIBRARY DESTINATION cw_snapshot/native)

if(EXISTS ${CMAKE_CURRENT_SOURCE_DIR}/verbs/CMakeLists.txt)
  add_subdirectory(verbs)
endif()
