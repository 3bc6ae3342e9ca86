/* Macros for a preloaded library that overrides a function and calls the next definition of it. */
#ifndef CW_INTERPOSE_H
#define CW_INTERPOSE_H

#include <dlfcn.h>

#define EXPORTED __attribute__((visibility("default")))

/* The definition of `name` that our own one overrides. */
#define NEXT(name)                                                  \
	({                                                          \
		static __typeof__(name) *next;                      \
		if (!next)                                          \
			*(void **)&next = dlsym(RTLD_NEXT, #name); \
		next;                                               \
	})

#endif
