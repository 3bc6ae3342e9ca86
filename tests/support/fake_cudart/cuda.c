/* What torch needs of libcuda.so.1 beyond tests/support/fake_nccl/cuda.c. */
int cuDevicePrimaryCtxGetState(int device, unsigned int *flags, int *active)
{
	*flags = 0;
	*active = 1;
	return 0;
}
