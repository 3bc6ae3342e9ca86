# Runs in any image, so it depends on no libc.
add_executable(cw-standby standby.c options.c agent.c pod.c jax.c preload.c reaper.c probe.c network_probe.c sshd.c
  terminal.c ../criu_cow/init/io_uring_filter.c)
target_compile_options(cw-standby PRIVATE ${CW_STATIC_OPTIONS})
target_link_options(cw-standby PRIVATE -static -s ${CW_STATIC_OPTIONS})
install(TARGETS cw-standby RUNTIME DESTINATION cw_snapshot/native)

# Preloaded into a wrapped pod whose ranks sshd may start.
add_library(cwsession MODULE session.c)
install(TARGETS cwsession LIBRARY DESTINATION cw_snapshot/native)
