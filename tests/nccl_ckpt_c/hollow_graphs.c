/* The graphs of hollow.c's driver. They hold nothing, and a launch is only counted. Streams are numbers below 16. */
#include <stdint.h>
#include <string.h>

#define STREAMS 16
#define PER_THREAD 2
#define INVALIDATED_ERROR 901
#define FUTURE 99000 /* from this version on, every function has another address */

typedef uintptr_t word;

word hollow_captures[STREAMS];	/* the graph that each stream fills; a test joins a stream by copying it */
int hollow_invalidated[STREAMS];
int hollow_error; /* the next call fails with it, and does nothing */
long hollow_launches;
static word last_handle = 0x1000;

static int error(void) { return hollow_error ? __atomic_exchange_n(&hollow_error, 0, __ATOMIC_RELAXED) : 0; }
static int make(word *to) { return error() ?: (*to = __atomic_add_fetch(&last_handle, 16, __ATOMIC_RELAXED), 0); }
static int fill(word stream, word graph) { return error() ?: (hollow_captures[stream] = graph, 0); }
static word own(word stream) { return stream ?: PER_THREAD; }
static int status(word stream) { return stream < STREAMS && hollow_captures[stream] ? 1 + hollow_invalidated[stream] : 0; }
static int launch(word stream) { return error() ?: (hollow_launches += !status(stream), 0); }

static int end(word stream, word *to)
{
	word graph = hollow_captures[stream];
	int invalidated = hollow_invalidated[stream];

	if (hollow_error)
		return error();
	for (int one = 0; one < STREAMS; one++)
		if (hollow_captures[one] == graph)
			hollow_captures[one] = hollow_invalidated[one] = 0;
	*to = invalidated ? 0 : graph;
	return invalidated ? INVALIDATED_ERROR : 0;
}

/* Each checks its last argument, which the tests set to LAST: a wrapper for another variant would lose it. */
#define LAST 7
#define IF_LAST(result) ((word)last == LAST ? (result) : 1)

/* X(name, suffix, the first version that gets this variant, parameters, result) */
#define FUNCTIONS(X) \
	X(cuStreamBeginCapture, , 10000, (word stream), make(hollow_captures + stream)) \
	X(cuStreamBeginCapture, _v2, 10010, (word stream, int last), IF_LAST(make(hollow_captures + stream))) \
	X(cuStreamBeginCapture, _v2_ptsz, 10010, (word stream, int last), IF_LAST(make(hollow_captures + own(stream)))) \
	X(cuStreamBeginCaptureToGraph, , 12030, (word stream, word graph, word a, word b, word c, int last), \
	  IF_LAST(fill(stream, graph))) \
	X(cuStreamBeginRecaptureToGraph, , 13030, (word stream, int mode, word graph, word callback, word last), \
	  IF_LAST(fill(stream, graph))) \
	X(cuStreamEndCapture, , 10000, (word stream, word *to), end(stream, to)) \
	X(cuStreamEndCapture, _ptsz, 10000, (word stream, word *to), end(own(stream), to)) \
	X(cuStreamDestroy, _v2, 4000, (word stream), fill(stream, 0)) \
	X(cuGraphCreate, , 10000, (word *to, unsigned flags), make(to)) \
	X(cuGraphClone, , 10000, (word *to, word graph), make(to)) \
	X(cuGraphDestroy, , 10000, (word graph), error()) \
	X(cuGraphExecDestroy, , 10000, (word executable), error()) \
	X(cuGraphAddChildGraphNode, , 10000, (word *to, word parent, word a, word b, word child), make(to)) \
	X(cuGraphAddNode, , 12020, (word *to, word parent, word a, word last, int *node), IF_LAST(make(to))) \
	X(cuGraphAddNode, _v2, 12030, (word *to, word parent, word a, word b, word last, int *node), IF_LAST(make(to))) \
	X(cuGraphAddNode, _v3, 13040, (word *to, word parent, word a, word b, word last, int *node), IF_LAST(make(to))) \
	X(cuGraphInstantiate, _v2, 11000, (word *to, word graph, word a, word b, word last), IF_LAST(make(to))) \
	X(cuGraphInstantiateWithFlags, , 11040, (word *to, word graph, word flags), make(to)) \
	X(cuGraphInstantiateWithParams, , 12000, (word *to, word graph, word *parameters), make(to)) \
	X(cuGraphExecUpdate, , 10020, (word executable, word graph, word a, word last), IF_LAST(error())) \
	X(cuGraphExecUpdate, _v2, 12000, (word executable, word graph, word last), IF_LAST(error())) \
	X(cuGraphDestroyNode, , 10000, (word node), error()) \
	X(cuGraphKernelNodeSetParams, _v2, 12000, (word node, word a), error()) \
	X(cuGraphKernelNodeSetAttribute, , 11000, (word node, int attribute, word a), error()) \
	X(cuGraphNodeSetParams, _v2, 13040, (word node, int *next), error()) \
	X(cuGraphNodeSetEnabled, , 11060, (word executable, word node, unsigned on), error()) \
	X(cuGraphExecHostNodeSetParams, , 10020, (word executable, word node, word a), error()) \
	X(cuGraphExecChildGraphNodeSetParams, , 11010, (word executable, word node, word child), error()) \
	X(cuGraphExecNodeSetParams, , 12020, (word executable, word node, int *next), error()) \
	X(cuGraphLaunch, , 10000, (word executable, word stream), launch(stream)) \
	X(cuGraphLaunch, _ptsz, 10000, (word executable, word stream), launch(own(stream)))

/* Each has a second address, which cuGetProcAddress returns, as in the real driver. */
#define DEFINE(name, suffix, since, parameters, result) \
	int name##suffix parameters { return result; } \
	static int inner_##name##suffix parameters { return result; }
FUNCTIONS(DEFINE)

int cuStreamIsCapturing(word stream, int *to) { return *to = status(stream), 0; }

int cuStreamGetCaptureInfo_v3(word stream, int *to, word *id, word *graph)
{
	*graph = status(stream) ? hollow_captures[stream] : 0;
	return *to = status(stream), 0;
}

/* A test names a node as its graph plus 1. */
int cuGraphNodeGetContainingGraph(word node, word *graph) { return *graph = node - 1, 0; }

static int of_the_future(void) { return 0; }

int cuGetProcAddress_v2(const char *name, void **to, int version, word flags, int *outcome)
{
#define ENTRY(name, suffix, since, parameters, result) { #name, #suffix, since, inner_##name##suffix },
	static const struct {
		const char *name, *suffix;
		int since;
		void *address;
	} all[] = { FUNCTIONS(ENTRY) };

	*to = NULL;
	for (size_t i = 0; i < sizeof(all) / sizeof(*all); i++)
		if (!strcmp(name, all[i].name) && version >= all[i].since && (flags == 2 || !strstr(all[i].suffix, "ptsz")))
			*to = version >= FUTURE ? (void *)of_the_future : all[i].address;
	return 0;
}
