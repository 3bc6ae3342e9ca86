// Inspects the libraries that the process has loaded.
#pragma once

#include <dlfcn.h>
#include <link.h>

#include <set>
#include <string>

namespace cwsnap {

// Returns a handle of the library, which then stays loaded; null if the job has not loaded it.
void* loaded(const char* name);
void* library_of(const void* address);
// Returns the path of the file that contains the address, or "".
std::string path_of(const void* address);
bool is_our_code(const void* address);

// The undefined symbols of all loaded code for which `wanted` holds.
std::set<std::string> linked_names(bool (*wanted)(const char* name));
// Grows whenever a library is loaded.
unsigned long long count_of_loads();

// Calls `visit(object, address, size)` for each loaded segment of this type.
template <typename Visitor>
void each_segment(unsigned type, Visitor visit) {
  auto each = [&](const dl_phdr_info& object) {
    for (int i = 0; i < object.dlpi_phnum; ++i)
      if (const auto& segment = object.dlpi_phdr[i]; segment.p_type == type)
        visit(object, object.dlpi_addr + segment.p_vaddr, segment.p_memsz);
    return 0;
  };
  using Each = decltype(each);
  dl_iterate_phdr([](dl_phdr_info* one, size_t, void* it) { return (*static_cast<Each*>(it))(*one); }, &each);
}

}  // namespace cwsnap
