/* The exported verbs.
 *
 * All are indirect functions, so dlvsym returns our wrapper, the real function itself, or NULL if this machine's
 * rdma-core lacks it. NCCL detects features by that NULL. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdlib.h>

#include "verbs.h"

typedef void (*any_function)(void);

struct real_verbs real;

static void *find(const char *name, const char *version)
{
	void *library = dlopen(name[0] == 'i' ? "libibverbs.so.1" : "libmlx5.so.1", RTLD_NOW);
	return library ? dlvsym(library, name, version) : NULL;
}

static int query_device(struct context *context, struct device_attr *attr)
{
	USING(use, context);
	return use.real ? real.ibv_query_device(use.real, attr) : ENODEV;
}

static int query_port(struct context *context, uint8_t number, struct port_attr *attr)
{
	return query_port_sized(context, number, attr, sizeof *attr);
}

static int query_port_speed(struct context *context, uint32_t number, uint64_t *speed)
{
	USING(use, context);
	return use.real ? real.ibv_query_port_speed(use.real, number, speed) : ENODEV;
}

static int query_pkey(struct context *context, uint8_t number, int index, uint16_t *key)
{
	USING(use, context);
	return use.real ? real.ibv_query_pkey(use.real, number, index, key) : -1;
}

static int query_mlx5(struct context *context, void *attr)
{
	USING(use, context);
	return use.real ? real.mlx5dv_query_device(use.real, attr) : ENODEV;
}

static int data_direct_path(struct context *context, char *path, size_t size)
{
	USING(use, context);
	return use.real ? real.mlx5dv_get_data_direct_sysfs_path(use.real, path, size) : ENODEV;
}

/* Queue pairs and memory regions need no count: they keep their protection domain alive. */
static struct object *counted(struct proxy *proxy, struct object *object)
{
	if (proxy && object)
		proxy->objects++;
	return object;
}

static int destroy(int (*function)(struct object *), struct object *object)
{
	struct proxy *proxy = proxy_of(object->context);
	int error = function(object);
	if (proxy && !error)
		proxy->objects--;
	return error;
}

static struct object *alloc_pd(struct context *context)
{
	USING(use, context);
	return use.real ? counted(use.proxy, real.ibv_alloc_pd(use.real)) : NULL;
}

static struct object *create_cq(struct context *context, int entries, void *user, void *channel, int vector)
{
	USING(use, context);
	return use.real ? counted(use.proxy, real.ibv_create_cq(use.real, entries, user, channel, vector)) : NULL;
}

static int dealloc_pd(struct object *pd)
{
	return destroy(real.ibv_dealloc_pd, pd);
}

static int destroy_cq(struct object *cq)
{
	return destroy(real.ibv_destroy_cq, cq);
}

#define PASSED(name, version)                                          \
	static any_function target_##name;                             \
	__attribute__((used)) static any_function resolve_##name(void) \
	{                                                              \
		return target_##name;                                  \
	}                                                              \
	EXPORT void name(void) __attribute__((ifunc("resolve_" #name)))
#define WRAPPED(name, version, ours) PASSED(name, version)
#include "symbol_list.h"
#undef PASSED
#undef WRAPPED

static bool never(void)
{
	return false;
}

/* Not in the resolvers: a lookup that fails inside another one corrupts dlerror's state. */
bool load_real(void)
{
#define PASSED(name, version) target_##name = find(#name, version)
#define WRAPPED(name, version, ours) target_##name = (real.name = find(#name, version)) ? (any_function)ours : NULL
#include "symbol_list.h"
	if (!target_mlx5dv_is_supported) /* NCCL would warn */
		target_mlx5dv_is_supported = (any_function)never;
	dlerror();
	return real.ibv_open_device;
}

/* For a process that has inherited the variable, but not libcwnccl.so. */
__attribute__((constructor)) static void load_if_named(void)
{
	if (getenv("NCCL_IBVERBS_LIB"))
		load_real();
}
