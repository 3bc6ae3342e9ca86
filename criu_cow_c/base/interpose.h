/* For libraries that are preloaded in front of others of ours. */
#ifndef CW_INTERPOSE_H
#define CW_INTERPOSE_H

#include <dlfcn.h>

#define EXPORTED __attribute__((visibility("default")))

/* The function that ours of the same name hides. */
#define NEXT(name)                                                  \
	({                                                          \
		static __typeof__(name) *next;                      \
		if (!next)                                          \
			*(void **)&next = dlsym(RTLD_NEXT, #name); \
		next;                                               \
	})

#endif
