//! Lets other threads go first.

#![allow(unsafe_code)]

/// With this nice value a thread gets a third of the time of one without, while both want a processor (sched(7)).
const NICE: i32 = 5;

/// Lowers the calling thread's priority for good. In Linux each thread has its own.
pub fn give_way() {
    // SAFETY: none of the calls touches memory. If one fails, the thread stays as it is.
    unsafe {
        let thread = libc::gettid() as libc::id_t;
        libc::setpriority(libc::PRIO_PROCESS, thread, libc::getpriority(libc::PRIO_PROCESS, thread) + NICE);
    }
}
