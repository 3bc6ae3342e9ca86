# cw_cow.so does two things inside criu: preloaded it masks private pages, and as a plugin
# its exit hook makes the shadows. One file at one path, so that both are one instance. It has
# a folder of its own because criu loads every .so of CRIU_LIBS_DIR.
add_library(cw_cow MODULE mask_scan.c mask_read.c mask_ranges.c old_kernel.c vmflags.c timers.c links.c nft_context.c pending_trap.c criu_compat.c mptcp.c rlimits.c tty_queues.c plugin.c rewind.c shadow.c inject.c journal.c tasks.c env.c)
target_sources(cw_cow PRIVATE orphans.c orphans_dump.c)
target_sources(cw_cow PRIVATE unix_peers.c)
set_target_properties(cw_cow PROPERTIES PREFIX "")
install(TARGETS cw_cow LIBRARY DESTINATION cw_snapshot/native/criu-plugins)

# Preloaded into a restoring criu; not a plugin.
add_library(cw_adopt MODULE adopt.c adopt_kdat.c tasks.c)
set_target_properties(cw_adopt PROPERTIES PREFIX "")
target_link_libraries(cw_adopt PRIVATE ${CMAKE_DL_LIBS})
install(TARGETS cw_adopt LIBRARY DESTINATION cw_snapshot/native)

# Preloaded into every restoring criu.
add_library(cw_orphans MODULE orphans_restore.c orphans.c tasks.c env.c)
set_target_properties(cw_orphans PROPERTIES PREFIX "")
target_link_libraries(cw_orphans PRIVATE ${CMAKE_DL_LIBS})
add_library(cw_as_user MODULE as_user.c)
set_target_properties(cw_as_user PROPERTIES PREFIX "")
target_link_libraries(cw_as_user PRIVATE ${CMAKE_DL_LIBS})
install(TARGETS cw_orphans cw_as_user LIBRARY DESTINATION cw_snapshot/native)

# For containers: preloaded into the criu that dumps, and into the one that restores, whose only plugin it is.
add_library(cw_outside MODULE outside.c)
add_library(cw_inside MODULE inside.c fresh_proc.c)
set_target_properties(cw_outside cw_inside PROPERTIES PREFIX "")
install(TARGETS cw_outside LIBRARY DESTINATION cw_snapshot/native)
install(TARGETS cw_inside LIBRARY DESTINATION cw_snapshot/native/criu-inside)

add_executable(cw-init init.c init_container.c init_identity.c init_log.c fresh_proc.c init_options.c io_uring_filter.c others.c safe_open.c tasks.c)

# Part of the job and of its snapshots: it must not depend on this machine's libc.
add_executable(cw-ranks ranks.c)
target_compile_options(cw-ranks PRIVATE ${CW_STATIC_OPTIONS})
target_link_options(cw-ranks PRIVATE -static ${CW_STATIC_OPTIONS})

add_library(cw_bind_aside MODULE bind_aside.c)
set_target_properties(cw_bind_aside PROPERTIES PREFIX "")
install(TARGETS cw_bind_aside LIBRARY DESTINATION cw_snapshot/native)

add_executable(cw-rewind rewind_stopped.c rewind.c)
install(TARGETS cw-rewind RUNTIME DESTINATION cw_snapshot/native)

add_executable(cw-reopen reopen.c inject.c)
install(TARGETS cw-reopen RUNTIME DESTINATION cw_snapshot/native)

add_executable(cw-call call.c inject.c tasks.c)
install(TARGETS cw-call RUNTIME DESTINATION cw_snapshot/native)

add_executable(cw-keeper keeper.c)

add_executable(cw-routes routes.c connections.c tables.c)
target_link_libraries(cw-routes PRIVATE ${CMAKE_DL_LIBS})
install(TARGETS cw-routes RUNTIME DESTINATION cw_snapshot/native)

add_executable(cw-guard guard.c connections.c plan.c repair.c repair_files.c tables.c tasks.c inject.c journal.c)

install(TARGETS cw-guard cw-init cw-keeper cw-ranks RUNTIME DESTINATION cw_snapshot/native)
