#include "handles.h"

#include <utility>

namespace cwsnap::nvml {
namespace {

constexpr size_t kMostPublicArguments = 6;

size_t leading_devices(Kind kind) {
  switch (kind) {
    case Kind::kTwoDevices:
      return 2;
    case Kind::kOneDevice:
    case Kind::kDevicesNearDevice:
    case Kind::kRegisterEvents:
    case Kind::kMakesOtherHandle:
      return 1;
    default:
      return 0;
  }
}

}  // namespace

// Returns false for a GPU that this node lacks. What is no handle of ours stays as it is.
bool Handles::to_real_device(Word& handle) {
  for (const Device& device : devices_) {
    if (device.given != handle) continue;
    handle = device.real;
    return handle;
  }
  return true;
}

Handles::EventSet* Handles::to_real_set(Word& handle) {
  for (EventSet& set : sets_) {
    if (reinterpret_cast<Word>(&set) != handle) continue;
    handle = set.real;
    return &set;
  }
  return nullptr;
}

Word Handles::remember_device(unsigned index, Word real) {
  const std::lock_guard lock(mutex_);
  bool taken = false;
  for (Device& device : devices_) {
    taken |= device.given == real;
    if (device.index != index) continue;
    device.real = real;
    return device.given;
  }
  Device& device = devices_.emplace_back(Device{index, real, real});
  // An earlier initialization may have used this address for another GPU.
  if (taken) device.given = reinterpret_cast<Word>(&device);
  return device.given;
}

void Handles::to_given_device(Word& handle, const Function& function, std::optional<unsigned> index) {
  if (!handle) return;  // an event may have no device
  if (unsigned found = 0; !index && call_real(library_.device_index, handle, &found) == kSuccess) index = found;
  if (index) {
    handle = remember_device(*index, handle);
    return;
  }
  const std::lock_guard lock(mutex_);
  lasting_ = function.name;
}

// On another node the UUIDs and bus ids differ. A name that has worked keeps meaning the GPU with that index.
Word Handles::device_by_name(const Function& function, const Arguments& arguments) {
  const Word result = invoke(function.real, arguments);
  const char* name = arguments.pointer<const char>(0);
  Word* handle = arguments.pointer<Word>(1);
  if (!name || !handle) return result;
  if (static_cast<int>(result) == kSuccess) to_given_device(*handle, function);
  const std::lock_guard lock(mutex_);
  if (static_cast<int>(result) == kSuccess) {
    devices_by_name_[name] = *handle;
    return result;
  }
  const auto known = devices_by_name_.find(name);
  if (!was_shut_down_ || known == devices_by_name_.end()) return result;
  *handle = known->second;
  return kSuccess;
}

// Notes what a successful call has made or freed, and translates the handles that it returns.
void Handles::record(const Function& function, const Arguments& given, EventSet* set) {
  switch (function.kind) {
    case Kind::kDeviceByIndex:
      return to_given_device(*given.pointer<Word>(1), function, static_cast<unsigned>(given.words[0]));
    case Kind::kDeviceByOther:
    case Kind::kWaitForEvent:
      return to_given_device(*given.pointer<Word>(1), function);
    case Kind::kDevicesOfCpu:
    case Kind::kDevicesNearDevice: {
      const size_t count_at = function.kind == Kind::kDevicesOfCpu ? 1 : 2;
      Word* devices = given.pointer<Word>(count_at + 1);
      for (unsigned i = 0; devices && i < *given.pointer<unsigned>(count_at); ++i)
        to_given_device(devices[i], function);
      return;
    }
    default:
      break;
  }
  const std::lock_guard lock(mutex_);
  if (function.kind == Kind::kCreateEventSet) {
    Word& handle = *given.pointer<Word>(0);
    handle = reinterpret_cast<Word>(&sets_.emplace_back(EventSet{handle}));
  } else if (function.kind == Kind::kRegisterEvents && set) {
    set->registrations.push_back({given.words[0], given.words[1]});
  } else if (function.kind == Kind::kFreeEventSet) {
    sets_.remove_if([&](const EventSet& other) { return &other == set; });
  } else if (function.kind == Kind::kMakesOtherHandle) {
    lasting_ = function.name;
  }
}

Word Handles::call(const Function& function, Arguments arguments) {
  if (function.kind == Kind::kDeviceByName) return device_by_name(function, arguments);
  Arguments given = arguments;
  EventSet* set = nullptr;
  {
    const std::lock_guard lock(mutex_);
    for (size_t i = 0; i < leading_devices(function.kind); ++i)
      if (!to_real_device(arguments.words[i])) return kGpuIsLost;
    // In any position, so that functions of a newer NVML get real sets too.
    for (size_t i = 0; i < kMostPublicArguments; ++i) {
      EventSet* found = to_real_set(arguments.words[i]);
      if (i == (function.kind == Kind::kRegisterEvents ? 2 : 0)) set = found;
    }
  }
  // A count of 0 only asks how many there are, and the array is then not written.
  if (function.kind == Kind::kDevicesOfCpu || function.kind == Kind::kDevicesNearDevice) {
    const size_t count_at = function.kind == Kind::kDevicesOfCpu ? 1 : 2;
    const unsigned* count = given.pointer<unsigned>(count_at);
    if (!count || !*count) given.words[count_at + 1] = 0;
  }
  const Word result = invoke(function.real, arguments);
  if (static_cast<int>(result) == kSuccess) record(function, given, set);
  return result;
}

// `all_devices`: the program may have handles that we have not seen, from the private table.
void Handles::before_shutdown(bool all_devices) {
  unsigned count = 0;
  if (all_devices) call_real(library_.device_count, &count);
  for (unsigned index = 0; index < count; ++index)
    if (Word real = 0; call_real(library_.device_by_index, index, &real) == kSuccess)
      remember_device(index, real);
  // Each set has device files of its own.
  for (EventSet& set : sets_)
    if (set.real) call_real(library_.free_set, std::exchange(set.real, 0));
  was_shut_down_ = true;
}

void Handles::after_init() {
  for (Device& device : devices_)
    if (call_real(library_.device_by_index, device.index, &device.real) != kSuccess) device.real = 0;
  for (EventSet& set : sets_) {
    if (call_real(library_.create_set, &set.real) != kSuccess) set.real = 0;
    for (Registration registration : set.registrations)
      if (set.real && to_real_device(registration.device))
        call_real(library_.register_events, registration.device, registration.types, set.real);
  }
}

void Handles::clear() {
  const std::lock_guard lock(mutex_);
  devices_.clear();
  devices_by_name_.clear();
  // The sets stay: programs free theirs after the last nvmlShutdown too, and NVML must not get our addresses.
  for (EventSet& set : sets_) set.registrations.clear();
  was_shut_down_ = false;
  lasting_ = nullptr;
}

}  // namespace cwsnap::nvml
