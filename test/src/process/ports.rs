//! Free ports for the processes that tests start.
//!
//! The tests of the crate `tiphys` include this file by its path, so it may use only the standard library and `fastrand`.

use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU16, Ordering};

/// Returns a free one of `ports`, or `None` if 100 in a row are taken. Ports are given in turn, because a process may not have
/// opened its port yet when the next one is chosen.
///
/// The range should end below 32768, where the kernel's own begins. Otherwise a connection of another test can take the port
/// before a slow process has started.
pub(crate) fn free_port_in(ports: Range<u16>) -> Option<u16> {
    static NEXT: LazyLock<AtomicU16> = LazyLock::new(|| AtomicU16::new(fastrand::u16(..)));
    let next = || ports.start + NEXT.fetch_add(1, Ordering::Relaxed) % (ports.end - ports.start);
    let is_free = |port: &u16| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok();
    std::iter::repeat_with(next).take(100).find(is_free)
}
