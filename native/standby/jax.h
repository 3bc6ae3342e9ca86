#ifndef CW_JAX_H
#define CW_JAX_H

/* Return whether a Python that this program may start has jaxlib. */
int cw_may_use_jax(const char *program);

#endif
