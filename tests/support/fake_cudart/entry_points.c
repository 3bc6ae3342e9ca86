/* Preloaded, it lets torch find the functions of the driver that the stand-in lacks. They are "not supported".
 *
 * Before its first expandable segment, torch looks up all functions that any of its parts may call. The stand-in itself
 * must not offer them: NCCL would use what it finds.
 */
#include <dlfcn.h>

enum { NOT_SUPPORTED = 801 };

static int not_supported(void)
{
	return NOT_SUPPORTED;
}

int cudaGetDriverEntryPointByVersion(const char *name, void **to, unsigned int version, unsigned long long flags,
				     int *status)
{
	__typeof__(cudaGetDriverEntryPointByVersion) *real = dlsym(dlopen("libcuda.so.1", RTLD_NOW), __func__);

	if (real(name, to, version, flags, status) || !*to)
		*to = not_supported;
	if (status)
		*status = 0;
	return 0;
}
