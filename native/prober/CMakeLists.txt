add_executable(cw-prober prober.c)
install(TARGETS cw-prober RUNTIME DESTINATION cw_snapshot/native)
