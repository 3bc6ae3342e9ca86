# Static, so that the job's LD_PRELOAD and LD_LIBRARY_PATH mean nothing to it.
add_executable(cw-task task.c same_step.c supervisor.c nesting.c variables.c writable_images.c ../standby/jax.c
               ../standby/preload.c)
target_compile_options(cw-task PRIVATE ${CW_STATIC_OPTIONS})
target_link_options(cw-task PRIVATE -static -s ${CW_STATIC_OPTIONS})
install(TARGETS cw-task RUNTIME DESTINATION cw_snapshot/native)
install(FILES apptainer.sh DESTINATION cw_snapshot/native)

# The folder of the plugin's source is also the mount point of the agent's socket in Apptainer (task.h).
# A plugin fits only one release of Slurm, so each site builds it: `cw-snapshot cluster plugin`.
install(FILES spank.c added_variables.h first_job.h image_stamp.h no_requeue.h ../criu_cow/init/io_uring_filter.c
        ../criu_cow/init/io_uring_filter.h moved_script.h opt_out.h own_signal.h sbatch_line.h script_namespace.h task.h
        DESTINATION cw_snapshot/native/slurm-plugin)
