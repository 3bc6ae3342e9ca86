#include "loaded_code.h"

#include <sys/auxv.h>

#include <algorithm>
#include <cstdint>

namespace cwsnap {
namespace {

void add_linked_names(uintptr_t base, const ElfW(Dyn) * entry, bool (*wanted)(const char*),
                      std::set<std::string>& names) {
  const ElfW(Sym)* symbols = nullptr;
  const char* strings = nullptr;
  uint32_t count = 0;
  for (; entry->d_tag != DT_NULL; ++entry) {
    // The loader relocates these entries unless they are read-only, as the vDSO's are.
    const uintptr_t at = entry->d_un.d_ptr + (entry->d_un.d_ptr < base ? base : 0);
    if (entry->d_tag == DT_SYMTAB) symbols = reinterpret_cast<const ElfW(Sym)*>(at);
    if (entry->d_tag == DT_STRTAB) strings = reinterpret_cast<const char*>(at);
    // The second word counts all symbols, or in GNU's table the unhashed ones, which come first.
    if (entry->d_tag == DT_HASH || entry->d_tag == DT_GNU_HASH)
      count = std::max(count, reinterpret_cast<const uint32_t*>(at)[1]);
  }
  for (uint32_t i = 0; symbols && strings && i < count; ++i) {
    if (symbols[i].st_shndx != SHN_UNDEF) continue;
    const char* name = strings + symbols[i].st_name;
    if (wanted(name)) names.insert(name);
  }
}

// Unlike dladdr, this does not search the library's symbols, of which torch's have hundreds of thousands.
const char* loaders_name_of(const void* address) {
  const char* name = nullptr;
  each_segment(PT_LOAD, [&](const auto& object, uintptr_t begin, size_t size) {
    if (reinterpret_cast<uintptr_t>(address) - begin < size) name = object.dlpi_name;
  });
  return name;
}

}  // namespace

void* loaded(const char* name) { return name && *name ? dlopen(name, RTLD_LAZY | RTLD_NOLOAD) : nullptr; }

void* library_of(const void* address) {
  Dl_info info;
  return address && dladdr(address, &info) ? loaded(info.dli_fname) : nullptr;
}

std::string path_of(const void* address) {
  const char* name = loaders_name_of(address);
  if (name && !*name) name = reinterpret_cast<const char*>(getauxval(AT_EXECFN));  // the program itself
  return name ? name : "";
}

bool is_our_code(const void* address) {
  return loaders_name_of(address) == loaders_name_of(reinterpret_cast<const void*>(&is_our_code));
}

std::set<std::string> linked_names(bool (*wanted)(const char*)) {
  std::set<std::string> names;
  each_segment(PT_DYNAMIC, [&](const auto& object, uintptr_t at, size_t) {
    add_linked_names(object.dlpi_addr, reinterpret_cast<const ElfW(Dyn)*>(at), wanted, names);
  });
  return names;
}

unsigned long long count_of_loads() {
  unsigned long long count = 0;
  const auto read_first = [](dl_phdr_info* object, size_t, void* to) {
    *static_cast<unsigned long long*>(to) = object->dlpi_adds;
    return 1;
  };
  dl_iterate_phdr(read_first, &count);
  return count;
}

}  // namespace cwsnap
