# What looks after the connections of a moved job.
target_sources(cw-guard PRIVATE ${CMAKE_CURRENT_LIST_DIR}/connections.c)

add_executable(cw-routes ${CMAKE_CURRENT_LIST_DIR}/routes.c ${CMAKE_CURRENT_LIST_DIR}/connections.c
                         ${CMAKE_CURRENT_LIST_DIR}/tables.c)
target_link_libraries(cw-routes PRIVATE ${CMAKE_DL_LIBS})
install(TARGETS cw-routes RUNTIME DESTINATION cw_snapshot/native)
