/* A stand-in for NVML with two GPUs. Files in $FAKE_NVML hold the numbers of the second. */
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

enum { OK = 0, INVALID = 2, UNSUPPORTED = 3, TIMEOUT = 10 };
struct field { uint32_t id, scope; int64_t time, latency; unsigned type, status; union { double d; unsigned u; int i; } value; };
struct event { int *gpu; uint64_t type, data; unsigned instances[2]; };
struct temperature { unsigned version, sensor; int degrees; };
struct margin { unsigned version; int degrees; };
static int gpus[2] = {0, 1};
static uint64_t wanted;

static unsigned long long number(const int *gpu, const char *name) {
    unsigned long long value = 0;
    FILE *file = *gpu ? fopen(name, "r") : NULL;
    if (file) {
        if (fscanf(file, "%llu", &value) != 1) value = 0;
        fclose(file);
    }
    return value;
}

int nvmlInit_v2(void) { return chdir(getenv("FAKE_NVML")) ? INVALID : OK; }
int nvmlDeviceGetCount_v2(unsigned *count) { *count = 2; return OK; }
int nvmlEventSetCreate(uint64_t **set) { *set = &wanted; return OK; }

int nvmlDeviceGetHandleByIndex_v2(unsigned index, int **gpu) {
    int status = (int)number(&gpus[index], "handle");
    if (status == OK) *gpu = &gpus[index];
    return status;
}

int nvmlDeviceRegisterEvents(int *gpu, uint64_t types, uint64_t *set) {
    if (*gpu) *set |= types;
    return OK;
}

int nvmlEventSetWait_v2(uint64_t *set, struct event *event, unsigned milliseconds) {
    (void)milliseconds;
    *event = (struct event){&gpus[1], 8, number(&gpus[1], "xid"), {0, 0}};
    return (*set & 8) && event->data && !unlink("xid") ? OK : TIMEOUT;
}

int nvmlDeviceGetRemappedRows(int *gpu, unsigned *mild, unsigned *grave, unsigned *pending, unsigned *failed) {
    while (number(gpu, "hang")) usleep(10000);
    if (number(gpu, "crash")) _exit(1);
    *mild = *grave = 4;
    *pending = number(gpu, "pending");
    *failed = number(gpu, "failed");
    return *gpu ? (int)number(gpu, "status") : UNSUPPORTED;
}

int nvmlDeviceGetTotalEccErrors(int *gpu, unsigned type, unsigned counter, uint64_t *count) {
    *count = (1ULL << 33) + number(gpu, "ecc");
    return type || counter ? INVALID : OK;
}

int nvmlDeviceGetTemperature(int *gpu, unsigned sensor, unsigned *degrees) {
    if (number(gpu, "era")) return UNSUPPORTED;
    *degrees = number(gpu, "heat");
    return sensor ? INVALID : OK;
}

/* era 1: only the calls that replace the deprecated ones. 2: no margin either. 3: no temperature at all. */
int nvmlDeviceGetTemperatureV(int *gpu, struct temperature *asked) {
    if (number(gpu, "era") > 2) return UNSUPPORTED;
    asked->degrees = number(gpu, "heat");
    return asked->version != 0x100000C || asked->sensor ? INVALID : OK;
}

int nvmlDeviceGetMarginTemperature(int *gpu, struct margin *asked) {
    if (number(gpu, "era") > 1) return UNSUPPORTED;
    asked->degrees = 87 - (int)number(gpu, "heat");
    return asked->version != 0x1000008 ? INVALID : OK;
}

int nvmlDeviceGetTemperatureThreshold(int *gpu, unsigned which, unsigned *degrees) {
    *degrees = which == 1 ? 89 : 200;
    return *gpu && !number(gpu, "era") ? OK : UNSUPPORTED;
}

int nvmlDeviceGetFieldValues(int *gpu, int count, struct field *field) {
    if (field->id == 194) {
        *field = (struct field){.id = 194, .type = 5, .status = OK, .value.i = -2};
        return OK;
    }
    field->type = 1;
    field->status = *gpu && field->id == 230 ? OK : UNSUPPORTED;
    field->value.u = *gpu ? number(gpu, "action") : 2;
    return count == 1 ? OK : INVALID;
}
