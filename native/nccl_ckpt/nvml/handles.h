// Keeps a program's NVML handles valid across our nvmlShutdown and nvmlInit, which may be on another node.
//
// A device means the GPU with the same index; if the node has none, calls return NVML_ERROR_GPU_IS_LOST. So a
// job that sees all GPUs of a node and is restored on others of them keeps watching the old indexes. Counters
// such as energy are those of the new GPU. A UUID, bus id or serial number that the process has looked up
// before still finds that device, unless a GPU here has this name.
//
// An event set is made anew with its registrations, and events in between are lost. MIG devices and
// instances, units, system event sets and nvmlEventSetWait_v3 can't be made again: takes are refused until
// the last nvmlShutdown.
#pragma once

#include <list>
#include <map>
#include <mutex>
#include <optional>
#include <string>
#include <vector>

#include "abi.h"

namespace cwsnap::nvml {

// The functions of NVML that we call ourselves. Any may be null.
struct Library {
  void *shutdown, *device_count, *device_by_index, *device_index, *create_set, *register_events, *free_set;
};

// A device is known by its index. The program keeps the first handle that NVML gave for it, so nothing is
// translated in a process that we never shut down.
class Handles {
 public:
  // `mutex` guards the tables. It is never held during a call of NVML.
  Handles(std::mutex& mutex, const Library& library) : mutex_(mutex), library_(library) {}

  // Calls NVML, and translates the handles that go in and come out.
  Word call(const Function& function, Arguments arguments);

  // The next three need that no other thread is in `call`.
  void before_shutdown(bool all_devices);
  void after_init();
  void clear();

  // The function that has made a handle which we can't make again, or null.
  const char* lasting() const { return lasting_; }

 private:
  struct Device {
    unsigned index;
    Word given, real;  // `real` is 0 if this node has no such GPU
  };
  struct Registration {
    Word device, types;
  };
  struct EventSet {  // the program has its address
    Word real;
    std::vector<Registration> registrations{};
  };

  bool to_real_device(Word& handle);
  EventSet* to_real_set(Word& handle);
  void to_given_device(Word& handle, const Function& function, std::optional<unsigned> index = {});
  Word remember_device(unsigned index, Word real);
  Word device_by_name(const Function& function, const Arguments& arguments);
  void record(const Function& function, const Arguments& given, EventSet* set);

  std::mutex& mutex_;
  const Library& library_;
  std::list<Device> devices_;
  std::map<std::string, Word> devices_by_name_;
  std::list<EventSet> sets_;
  bool was_shut_down_ = false;
  const char* lasting_ = nullptr;
};

}  // namespace cwsnap::nvml
