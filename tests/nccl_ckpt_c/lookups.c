/* Prints what dlsym and dlerror say to a program, to libraries that it preloads, and to one that it loads locally.
 * NAME and one of PROGRAM, FIRST, SECOND, LOCAL and INTERPOSER say which of them this is.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdio.h>
#include <string.h>

#ifdef INTERPOSER
/* Like the libraries that divide a GPU between containers. */
void *dlsym(void *library, const char *symbol)
{
	void *(*real)(void *, const char *) = dlvsym(RTLD_NEXT, "dlsym", "GLIBC_2.34");

	return strcmp(symbol, "made_up") ? real(library, symbol) : NAME;
}
#else
const char name[] = NAME;
#ifdef LOCAL
const char only_local[] = NAME, cuLocalName[] = NAME, ncclNetPlugin_v11[] = NAME;
#endif

static void show(const char *scope, void *library, const char *symbol)
{
	errno = 0;
	const char *found = dlsym(library, symbol);
	int number = errno;
	const char *error = dlerror();

	/* The message begins with the path of the library that has asked. */
	error = error ? strstr(error, "undefined symbol") : "no error";
	printf("%s: %s %s = %s, %s, errno %d\n", NAME, scope, symbol, found ?: "null", error, number);
}

static void show_all(const char *scope, void *library)
{
	static const char *const symbols[] = { "name",	      "only_local",	   "made_up",	   "missing",
					       "cuLocalName", "ncclNetPlugin_v11", "ncclMissing", "cuInit", "" };

	for (size_t i = 0; i < sizeof(symbols) / sizeof(*symbols); i++)
		show(scope, library, symbols[i]);
}

__attribute__((constructor)) static void at_start(void)
{
	printf("%s: at the start %s\n", NAME, dlerror() ?: "no error");
	show_all("next", RTLD_NEXT);
	show_all("default", RTLD_DEFAULT);
	/* We export this one, but a program must not think that CUDA is loaded. */
	show("default", RTLD_DEFAULT, "cuGetProcAddress");
}
#endif

#ifdef PROGRAM
int main(int, char **argv)
{
	show_all("handle", dlopen(argv[1], RTLD_NOW));
	show("program", dlopen(NULL, RTLD_NOW), "cuGetProcAddress");
	return 0;
}
#endif
