/* How CUPTI 13.0 begins: not when it is loaded, but when a profiler subscribes or enables an activity. */
#include <dlfcn.h>

static int attach(void)
{
	void *driver = dlopen("libcuda.so.1", RTLD_NOW);
	void (*tell_driver)(void) = (void (*)(void))dlsym(driver, "fake_process_profiled");

	if (tell_driver) /* not every test's driver can checkpoint */
		tell_driver();
	return !dlsym(driver, "cuDeviceGet");
}

int cuptiSubscribe(void)
{
	return attach();
}

int cuptiActivityEnable(void)
{
	return attach();
}

/* CUPTI_ERROR_MAX_LIMIT_REACHED: no record is left. */
int cuptiActivityGetNextRecord(void)
{
	return 12;
}
