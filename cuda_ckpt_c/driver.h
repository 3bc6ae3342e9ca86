/* Inside libcwcuda.so: what cwcuda.c and arenas.c need of each other. */
#ifndef CW_DRIVER_H
#define CW_DRIVER_H

#include "cwcuda.h"

/* A function of libcuda.so.1, or NULL. */
void *cw_driver_function(const char *name);

/* Retain the contexts of the process's GPUs, and allocate and pin its arenas. After cuInit. */
int cw_arenas_pin(int pid);

/* Checkpoint the process into its arenas, or restore it from them. After cuInit. */
int cw_arenas_checkpoint(int pid);
int cw_arenas_restore(int pid, struct cw_restore_args *args);

#endif
