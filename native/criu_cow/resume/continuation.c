#define _GNU_SOURCE
#include "continuation.h"

#ifdef __x86_64__

#include <stdio.h>
#include <string.h>

#define PAGE         4096ull
#define MOST_HEADERS 32

static const union {
	unsigned char byte[32];
	uint64_t word[4];
} text = { .byte = {
	0x0f, 0x05,       /* syscall */
	0x48, 0x85, 0xdb, /* test rbx, rbx: without earlier bytes, an error stays an error */
	0x74, 0x0a,       /* jz to the pops */
	0x48, 0x85, 0xc0, /* test rax, rax */
	0x79, 0x02,       /* jns to the add */
	0x31, 0xc0,       /* xor eax, eax */
	0x48, 0x01, 0xd8, /* add rax, rbx */
	0x5b, 0x5f, 0x5e, 0x5a, 0x41, 0x5a, /* pop rbx, rdi, rsi, rdx, r10 */
	0x59,             /* pop rcx: `syscall` leaves the return address there too */
	0x9d,             /* popfq */
	0x5c,             /* pop rsp */
	0x3e, 0xff, 0xe1, /* notrack jmp rcx: a `ret` would upset a shadow stack */
} };
#define AFTER_SYSCALL 2

struct frame {
	uint64_t rbx, rdi, rsi, rdx, r10, rip, eflags, rsp;
	struct cw_continuation_room room;
};

int cw_read_memory(pid_t tid, uint64_t address, void *bytes, size_t count)
{
	struct iovec ours = { bytes, count }, theirs = { (void *)address, count };

	return process_vm_readv(tid, &ours, 1, &theirs, 1, 0) == (ssize_t)count ? 0 : -1;
}

int cw_write_memory(pid_t tid, uint64_t address, const void *bytes, size_t count)
{
	struct iovec ours = { (void *)bytes, count }, theirs = { (void *)address, count };

	return process_vm_writev(tid, &ours, 1, &theirs, 1, 0) == (ssize_t)count ? 0 : -1;
}

static int has_text(pid_t tid, uint64_t address)
{
	unsigned char present[sizeof(text)];

	return !cw_read_memory(tid, address, present, sizeof(present)) && !memcmp(present, &text, sizeof(text));
}

/* The last bytes of a page that an executable segment maps but does not fill, in the ELF file whose header is at
 * `base`; 0 if there is none. Nothing refers to them at this address. */
static uint64_t unused_text(pid_t tid, uint64_t base)
{
	Elf64_Phdr segment[MOST_HEADERS];
	Elf64_Ehdr file;

	if (cw_read_memory(tid, base, &file, sizeof(file)) || memcmp(file.e_ident, ELFMAG, SELFMAG) ||
	    file.e_phnum > MOST_HEADERS || cw_read_memory(tid, base + file.e_phoff, segment, file.e_phnum * sizeof(*segment)))
		return 0;
	uint64_t bias = 0, place = 0;
	for (int i = 0; i < file.e_phnum; i++) {
		uint64_t end = segment[i].p_vaddr + segment[i].p_memsz, page_end = (end + PAGE - 1) & -PAGE;
		if (segment[i].p_type != PT_LOAD)
			continue;
		if (!segment[i].p_offset)
			bias = base - segment[i].p_vaddr;
		if (place && segment[i].p_vaddr < place + sizeof(text)) /* the next segment shares the page */
			place = 0;
		if (!place && (segment[i].p_flags & (PF_X | PF_W)) == PF_X && page_end - end >= sizeof(text))
			place = page_end - sizeof(text);
	}
	return place ? bias + place : 0;
}

/* Only the program and its loader will do: any other library may be unloaded. */
static uint64_t place_for_text(pid_t tid)
{
	uint64_t program = 0, loader = 0;
	Elf64_auxv_t entry;
	char path[32];

	snprintf(path, sizeof(path), "/proc/%d/auxv", tid);
	FILE *vector = fopen(path, "re");
	if (!vector)
		return 0;
	while (fread(&entry, sizeof(entry), 1, vector) == 1) {
		if (entry.a_type == AT_PHDR)
			program = entry.a_un.a_val & -PAGE;
		if (entry.a_type == AT_BASE)
			loader = entry.a_un.a_val;
	}
	fclose(vector);
	/* The loader first: tools that pack or patch programs leave it alone. */
	uint64_t place = loader ? unused_text(tid, loader) : 0;
	return place ? place : unused_text(tid, program);
}

static uint64_t install_text(pid_t tid)
{
	uint64_t place = place_for_text(tid);

	if (!place || has_text(tid, place))
		return place;
	for (size_t i = 0; i < sizeof(text) / sizeof(uint64_t); i++)
		if (ptrace(PTRACE_POKETEXT, tid, place + i * sizeof(uint64_t), text.word[i]))
			return 0;
	return place;
}

uint64_t cw_continuation_enter(pid_t tid, struct user_regs_struct *regs)
{
	if (!has_text(tid, regs->rip - AFTER_SYSCALL)) {
		struct frame frame = {
			.rbx = regs->rbx, .rdi = regs->rdi, .rsi = regs->rsi, .rdx = regs->rdx, .r10 = regs->r10,
			.rip = regs->rip, .eflags = regs->eflags, .rsp = regs->rsp,
		};
		uint64_t address = (regs->rsp - CW_RED_ZONE - sizeof(frame)) & -16ull;
		uint64_t code = install_text(tid);

		if (!code || cw_write_memory(tid, address, &frame, sizeof(frame)))
			return 0;
		regs->rip = code + AFTER_SYSCALL;
		regs->rsp = address;
		regs->rbx = 0;
	}
	regs->rax = (unsigned long long)-CW_ERESTARTNOHAND;
	return regs->rsp + offsetof(struct frame, room);
}

#endif
