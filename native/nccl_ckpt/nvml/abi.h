// What we know of NVML's calls. Numbers and argument positions are those of nvml.h 13.5.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>

namespace cwsnap::nvml {

using Word = uintptr_t;

enum Result { kSuccess = 0, kTimeout = 10, kLibraryNotFound = 12, kFunctionNotFound = 13, kGpuIsLost = 15 };

// The arguments of any function. Those of nvml.h have up to six, all integers or pointers. nvidia-smi's private
// table also has a function like printf.
struct Arguments {
  static constexpr size_t kWords = 24;
  static constexpr size_t kFloats = 8;  // as many as have registers

  std::array<Word, kWords> words;
  std::array<double, kFloats> floats;

  template <typename Type>
  Type* pointer(size_t position) const {
    return reinterpret_cast<Type*>(words[position]);
  }
};

// What a function does with NVML's state and handles.
enum class Kind {
  kPlain,
  kInit,
  kShutdown,
  kOneDevice,         // (device, …)
  kTwoDevices,        // (device, device, …)
  kDeviceByIndex,     // (index, device*)
  kDeviceByName,      // (text, device*)
  kDeviceByOther,     // (anything, device*)
  kDevicesOfCpu,      // (cpu, count*, devices*)
  kDevicesNearDevice, // (device, level, count*, devices*)
  kCreateEventSet,    // (set*)
  kRegisterEvents,    // (device, types, set)
  kWaitForEvent,      // (set, event*, milliseconds); the event begins with its device
  kFreeEventSet,      // (set)
  kMakesOtherHandle,  // one that we can't make again after a shutdown
  kPrivateTable,      // (table**, id)
};

struct Function {
  void* real;
  const char* name;
  Kind kind;
};

// Calls a function of NVML with the arguments as they were given to us.
Word invoke(void* function, const Arguments& arguments);

// Calls a function of NVML that may be missing.
template <typename... Types>
int call_real(void* function, Types... arguments) {
  return function ? reinterpret_cast<int (*)(Types...)>(function)(arguments...) : kFunctionNotFound;
}

}  // namespace cwsnap::nvml
