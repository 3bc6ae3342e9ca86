# cw_cow.so does two things inside criu: preloaded it masks private pages, and as a plugin
# its exit hook makes the shadows. One file at one path, so that both are one instance. It has
# a folder of its own because criu loads every .so of CRIU_LIBS_DIR.
add_library(cw_cow MODULE dump/mask_scan.c dump/mask_read.c dump/mask_ranges.c dump/old_kernel.c dump/vmflags.c
  dump/timers.c dump_fixes/unlinked_files.c dump_fixes/nft_context.c dump_fixes/pending_trap.c
  dump_fixes/criu_compat.c dump_fixes/mptcp.c dump_fixes/rlimits.c dump_fixes/tty_queues.c dump/plugin.c
  dump/restart_block.c dump/shadow.c base/inject.c base/journal.c base/tasks.c base/env.c)
target_sources(cw_cow PRIVATE base/orphans.c dump_fixes/orphans_dump.c)
target_sources(cw_cow PRIVATE dump_fixes/unix_peers.c dump_fixes/link_events.c dump_fixes/nccl_zeros.c
  base/nft_tables.c)
set_target_properties(cw_cow PROPERTIES PREFIX "")
install(TARGETS cw_cow LIBRARY DESTINATION cw_snapshot/native/criu-plugins)

# Preloaded into a restoring criu; not a plugin.
add_library(cw_adopt MODULE restore/remap.c restore/kdat_cache.c base/tasks.c)
set_target_properties(cw_adopt PROPERTIES PREFIX "")
target_link_libraries(cw_adopt PRIVATE ${CMAKE_DL_LIBS})
install(TARGETS cw_adopt LIBRARY DESTINATION cw_snapshot/native)

# Preloaded into every restoring criu.
add_library(cw_orphans MODULE restore/orphans_restore.c restore/stop_first.c restore/cut_streams.c
  base/orphans.c base/tasks.c base/env.c)
set_target_properties(cw_orphans PROPERTIES PREFIX "")
target_link_libraries(cw_orphans PRIVATE ${CMAKE_DL_LIBS})
add_library(cw_as_user MODULE restore/as_user.c)
set_target_properties(cw_as_user PROPERTIES PREFIX "")
target_link_libraries(cw_as_user PRIVATE ${CMAKE_DL_LIBS})
install(TARGETS cw_orphans cw_as_user LIBRARY DESTINATION cw_snapshot/native)

# For containers: preloaded into the criu that dumps, and into the one that restores, whose only plugin it is.
add_library(cw_outside MODULE dump_fixes/container_dump.c)
add_library(cw_inside MODULE restore/container_restore.c base/fresh_proc.c)
set_target_properties(cw_outside cw_inside PROPERTIES PREFIX "")
install(TARGETS cw_outside LIBRARY DESTINATION cw_snapshot/native)
install(TARGETS cw_inside LIBRARY DESTINATION cw_snapshot/native/criu-inside)

add_executable(cw-init init/init.c init/init_container.c init/init_identity.c init/init_log.c base/fresh_proc.c
  init/init_options.c init/io_uring_filter.c init/kill_all.c init/safe_open.c base/tasks.c)

# Part of the job and of its snapshots: it must not depend on this machine's libc.
add_executable(cw-ranks tools/ranks.c)
target_compile_options(cw-ranks PRIVATE ${CW_STATIC_OPTIONS})
target_link_options(cw-ranks PRIVATE -static ${CW_STATIC_OPTIONS})

# Preloaded into a job that was started with --hide-gap.
add_library(cwclock MODULE clock/callers.c clock/readings.c clock/waits.c)
install(TARGETS cwclock LIBRARY DESTINATION cw_snapshot/native)

add_library(cw_bind_aside MODULE restore/staged_bind.c)
set_target_properties(cw_bind_aside PROPERTIES PREFIX "")
install(TARGETS cw_bind_aside LIBRARY DESTINATION cw_snapshot/native)

set(CW_RESUME resume/resume.c resume/held.c resume/signals.c resume/calls.c resume/transfers.c resume/continuation.c)
add_executable(cw-resume tools/resume_stopped.c ${CW_RESUME} base/tasks.c)
install(TARGETS cw-resume RUNTIME DESTINATION cw_snapshot/native)

add_executable(cw-reopen tools/reopen.c base/inject.c)
install(TARGETS cw-reopen RUNTIME DESTINATION cw_snapshot/native)

add_executable(cw-call tools/inject_calls.c base/inject.c base/tasks.c)
install(TARGETS cw-call RUNTIME DESTINATION cw_snapshot/native)

add_executable(cw-keeper guard/shadow_tracer.c)

add_executable(cw-routes tools/routes.c base/connections.c base/nft_tables.c)
target_link_libraries(cw-routes PRIVATE ${CMAKE_DL_LIBS})
install(TARGETS cw-routes RUNTIME DESTINATION cw_snapshot/native)

add_executable(cw-guard guard/guard.c base/connections.c guard/operation_log.c guard/repair.c guard/repair_files.c
  base/nft_tables.c base/tasks.c base/inject.c base/journal.c ${CW_RESUME})

install(TARGETS cw-guard cw-init cw-keeper cw-ranks RUNTIME DESTINATION cw_snapshot/native)
