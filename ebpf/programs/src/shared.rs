//! Access to map values without exclusive references.
//!
//! Two lookups can return the same entry. For example, a flow that is forwarded to another node uses one conntrack
//! entry for both directions, and two cache keys can have the same hash. Other CPUs and the daemon use the entries too.
//! A `&mut` to such an entry would be unsound, so the values that programs modify in place have the type [`Shared`].

use core::{arch::asm, borrow::Borrow, cell::UnsafeCell};

use aya_ebpf::maps::{HashMap, LruHashMap};

/// A map value that is read and written through shared references, like a `Cell`.
///
/// `T` must be valid for any bit pattern, as the types of `mesh_abi` are. Accesses are not synchronised, so
/// concurrent updates of one field can be lost.
#[repr(transparent)]
pub struct Shared<T>(UnsafeCell<T>);

// SAFETY: `Shared` never returns a reference to the wrapped value, and `T` is valid for any bit pattern. Concurrent
// accesses compile to plain BPF loads and stores, so a race cannot produce an invalid value.
unsafe impl<T: Copy> Sync for Shared<T> {}

impl<T: Copy> Shared<T> {
    #[inline(always)]
    pub const fn new(value: T) -> Self {
        Self(UnsafeCell::new(value))
    }

    /// Returns a copy of the value. The compiler loads only the fields that the caller uses.
    #[inline(always)]
    pub fn get(&self) -> T {
        // SAFETY: the pointer is valid because it points into `self`. `Shared` never hands out a reference to the
        // wrapped value, so the read cannot conflict with one.
        unsafe { *self.as_ptr() }
    }

    /// Overwrites the whole value. To write only some fields without losing concurrent changes to the others, use
    /// [`store`].
    #[inline(always)]
    pub fn set(&self, value: T) {
        // SAFETY: the pointer is valid because it points into `self`. `Shared` never hands out a reference to the
        // wrapped value, so the write cannot conflict with a reference.
        unsafe { *self.as_ptr() = value };
    }

    /// Calls `change` on a copy of the value, and writes the whole copy back.
    #[inline(always)]
    pub fn update(&self, change: impl FnOnce(&mut T)) {
        let mut value = self.get();
        change(&mut value);
        self.set(value);
    }

    #[inline(always)]
    pub const fn as_ptr(&self) -> *mut T {
        self.0.get()
    }
}

/// Atomically adds `amount` to a counter. Assembly is needed because `core` has no atomic addition on the BPF target.
///
/// # Safety
/// `counter` must point to an aligned `u64` in a map value.
#[inline(always)]
pub unsafe fn atomic_add(counter: *mut u64, amount: u64) {
    // SAFETY: the caller guarantees that the pointer is valid.
    unsafe {
        asm!("lock *(u64 *)({0} + 0) += {1}", in(reg) counter, in(reg) amount, options(nostack));
    }
}

/// Atomically adds `amount` to a counter, and returns the counter's previous value.
///
/// # Safety
/// `counter` must point to an aligned `u64` in a map value.
#[inline(always)]
pub unsafe fn atomic_fetch_add(counter: *mut u64, mut amount: u64) -> u64 {
    // SAFETY: the caller guarantees that the pointer is valid.
    unsafe {
        asm!("{1} = atomic_fetch_add((u64 *)({0} + 0), {1})", in(reg) counter, inout(reg) amount, options(nostack));
    }
    amount
}

/// Writes the named fields of a [`Shared`] struct, in order: `store!(flow, seen = now, number = 0)`.
macro_rules! store {
    ($shared:expr, $($field:ident = $value:expr),+ $(,)?) => {{
        let shared: &$crate::shared::Shared<_> = $shared;
        $(
            let value = $value;
            // SAFETY: the pointer comes from `shared`, and no reference to the value inside `shared` exists.
            unsafe { (*shared.as_ptr()).$field = value };
        )+
    }};
}
pub(crate) use store;

/// An extension trait for looking up keys in the eBPF hash maps of [`crate::maps`].
pub trait Lookup<K, V> {
    /// Returns a reference to the map value for `key`. If the entry is replaced or removed while the reference is in
    /// use, the kernel may reuse its memory for another key. A [`crate::read_section::ReadSection`] prevents that in
    /// the maps that only the daemon writes.
    fn lookup(&self, key: impl Borrow<K>) -> Option<&V>;
}

impl<K, V> Lookup<K, V> for HashMap<K, V> {
    #[inline(always)]
    fn lookup(&self, key: impl Borrow<K>) -> Option<&V> {
        // SAFETY: RCU keeps a removed entry allocated until the program returns, and the values are valid for any bit
        // pattern. Programs modify entries in place only through `Shared`.
        unsafe { self.get(key) }
    }
}

impl<K, V> Lookup<K, V> for LruHashMap<K, V> {
    #[inline(always)]
    fn lookup(&self, key: impl Borrow<K>) -> Option<&V> {
        // SAFETY: the entries are preallocated and live as long as the map, and the values are valid for any bit
        // pattern. Programs modify entries in place only through `Shared`.
        unsafe { self.get(key) }
    }
}
