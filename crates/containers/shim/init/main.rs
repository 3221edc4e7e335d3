//! The program that runs as the first process of a container with `--init`.
//!
//! It forwards signals to the command, reaps orphans, and exits with the command's exit code. It
//! needs no C library, so it runs in any image. It starts with all signals blocked, and with a
//! socket that holds the command's PID. The command waits until that socket is closed.
//!
//! Another OCI runtime can start only one process. The program then gets arguments, and starts the
//! command itself: first come the paths to try, then an empty argument, and then the command.

#![no_std]
#![no_main]

use core::arch::{asm, naked_asm};

const COMMAND_SOCKET: usize = 3;
const NOT_STARTED: usize = 125;
const NOT_EXECUTABLE: usize = 126;
const NOT_FOUND: usize = 127;
const SIGCHLD: isize = 17;
const ENOENT: isize = 2;
const EINTR: isize = 4;
const SIG_SETMASK: usize = 2;
const TIOCSPGRP: usize = 0x5410;
const WNOHANG: usize = 1;
const PR_SET_NAME: usize = 15;
const ANY_CHILD: usize = usize::MAX;

/// Picks the number of a system call for this architecture.
const fn number(x86_64: usize, aarch64: usize) -> usize {
    if cfg!(target_arch = "x86_64") { x86_64 } else { aarch64 }
}

const READ: usize = number(0, 63);
const WRITE: usize = number(1, 64);
const CLOSE: usize = number(3, 57);
const RT_SIGPROCMASK: usize = number(14, 135);
const IOCTL: usize = number(16, 29);
const GETPID: usize = number(39, 172);
const CLONE: usize = number(56, 220);
const EXECVE: usize = number(59, 221);
const SETPGID: usize = number(109, 154);
const WAIT4: usize = number(61, 260);
const KILL: usize = number(62, 129);
const RT_SIGTIMEDWAIT: usize = number(128, 137);
const PRCTL: usize = number(157, 167);
const EXIT_GROUP: usize = number(231, 94);

#[unsafe(naked)]
#[unsafe(no_mangle)]
extern "C" fn _start() -> ! {
    // A call gives the stack the alignment that compiled code expects.
    #[cfg(target_arch = "x86_64")]
    naked_asm!("mov rdi, rsp", "call {}", sym main);
    #[cfg(target_arch = "aarch64")]
    naked_asm!("mov x0, sp", "bl {}", sym main);
}

/// `stack` has the number of arguments, then their pointers and a null, and then the variables.
extern "C" fn main(stack: *const usize) -> ! {
    let mut command = 0_i32;
    let all_signals = u64::MAX;
    // SAFETY: each pointer refers to a live value of the size that the call expects.
    unsafe {
        syscall(PRCTL, [PR_SET_NAME, c"shoal-init".as_ptr() as usize, 0, 0]);
        if *stack > 1 {
            syscall(RT_SIGPROCMASK, [SIG_SETMASK, &raw const all_signals as usize, 0, 8]);
            match syscall(CLONE, [SIGCHLD as usize, 0, 0, 0]) {
                0 => execute(stack.add(2), stack.add(*stack + 2)),
                pid @ 1.. => command = pid as i32,
                _ => exit(NOT_STARTED),
            }
        } else if syscall(READ, [COMMAND_SOCKET, &raw mut command as usize, 4, 0]) == 4 {
            syscall(CLOSE, [COMMAND_SOCKET, 0, 0, 0]);
        } else {
            exit(NOT_STARTED);
        }
        loop {
            match syscall(RT_SIGTIMEDWAIT, [&raw const all_signals as usize, 0, 0, 8]) {
                SIGCHLD => reap(command),
                signal @ 1.. => drop(syscall(KILL, [command as usize, signal as usize, 0, 0])),
                error if error == -EINTR => {}
                _ => exit(NOT_STARTED),
            }
        }
    }
}

/// Executes the command in its own process group, in the foreground if there is a terminal.
///
/// # Safety
/// Both lists must end with a null, and `paths` must contain an empty string.
unsafe fn execute(mut paths: *const usize, variables: *const usize) -> ! {
    let no_signals = 0_u64;
    let message = b"shoal-init: cannot execute the command\n";
    let mut code = NOT_FOUND;
    // SAFETY: the caller vouches for the lists, and the other pointers refer to live values.
    unsafe {
        let pid = syscall(GETPID, [0; 4]) as i32;
        syscall(SETPGID, [0; 4]);
        syscall(IOCTL, [0, TIOCSPGRP, &raw const pid as usize, 0]);
        syscall(RT_SIGPROCMASK, [SIG_SETMASK, &raw const no_signals as usize, 0, 8]);

        let mut separator = paths;
        while *(*separator as *const u8) != 0 {
            separator = separator.add(1);
        }
        while paths != separator {
            let arguments = [*paths, separator.add(1) as usize, variables as usize, 0];
            if syscall(EXECVE, arguments) != -ENOENT {
                code = NOT_EXECUTABLE;
            }
            paths = paths.add(1);
        }
        syscall(WRITE, [2, message.as_ptr() as usize, message.len(), 0]);
    }
    exit(code)
}

/// Reaps all children that have exited, and exits too if the command is among them.
fn reap(command: i32) {
    loop {
        let mut status = 0_i32;
        // SAFETY: the status is live, and no resource usage is requested.
        let pid = unsafe { syscall(WAIT4, [ANY_CHILD, &raw mut status as usize, WNOHANG, 0]) };
        if pid <= 0 {
            return;
        }
        if pid == command as isize {
            let signal = status & 0x7f;
            exit(if signal == 0 { status >> 8 & 0xff } else { 128 + signal } as usize);
        }
    }
}

fn exit(code: usize) -> ! {
    loop {
        // SAFETY: this call takes no pointers.
        unsafe { syscall(EXIT_GROUP, [code, 0, 0, 0]) };
    }
}

/// # Safety
/// The arguments must be valid for the system call.
unsafe fn syscall(number: usize, [a, b, c, d]: [usize; 4]) -> isize {
    let result: isize;
    #[cfg(target_arch = "x86_64")]
    // SAFETY: this is the kernel's calling convention, and the caller vouches for the arguments.
    unsafe {
        asm!("syscall", inlateout("rax") number => result, in("rdi") a, in("rsi") b, in("rdx") c,
            in("r10") d, lateout("rcx") _, lateout("r11") _, options(nostack));
    }
    #[cfg(target_arch = "aarch64")]
    // SAFETY: as above.
    unsafe {
        asm!("svc 0", in("x8") number, inlateout("x0") a => result, in("x1") b, in("x2") c,
            in("x3") d, options(nostack));
    }
    result
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    exit(NOT_STARTED)
}
