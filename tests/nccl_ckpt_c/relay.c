/* Linked with hollow.c: makes a call of the driver come from NCCL's code. */
typedef unsigned long word;

int hollow_relay(int (*function)(word, word, word, word, word), word a, word b, word c, word d, word e)
{
	volatile int result = function(a, b, c, d, e); /* no tail call */

	return result;
}
