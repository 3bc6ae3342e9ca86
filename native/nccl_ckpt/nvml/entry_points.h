// The addresses by which a program calls NVML through us: exported names, answers of dlsym, and the entries of
// nvidia-smi's private table.
//
// The exported names are those of nvml.h 13.5; dlsym may find any `nvml` name. A take refuses a program that
// links a newer function.
#pragma once

#include <string>

#include "abi.h"
#include "handles.h"

namespace cwsnap::nvml {

// For our dlsym: returns what the program gets in place of NVML's function `real`.
void* replace(const char* name, void* real);

// Replaces a table that nvmlInternalGetExportTable has returned by a copy whose entries lead to us.
void wrap_private_table(const Word*& table);

// Returns the functions that we need of the library that has `function`.
Library library_with(void* function);

// Returns how the program can call NVML without us, or nothing.
std::string unknown_use();

}  // namespace cwsnap::nvml
