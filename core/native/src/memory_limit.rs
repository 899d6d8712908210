//! Limits the memory that Python allocates for one task, such as an SQL statement. It tracks real
//! allocations, because size estimates would miss some cases, and in `quiesce web` one runaway
//! statement would affect all users.
//!
//! Python gets all its memory from two allocators: arenas for small objects, and the raw allocator for
//! everything else. The first `MemoryLimit` hooks both, as `tracemalloc` does. Small objects incur no
//! overhead, because only their arenas are counted.
//!
//! Many C extensions crash if a small allocation fails, so only huge allocations fail above the limit.
//! Smaller ones succeed, and the thread then gets a `MemoryError` between two bytecode instructions.

use std::cell::RefCell;
use std::collections::HashMap;
use std::ffi::{c_int, c_long, c_void};
use std::ptr::null_mut;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, Once, OnceLock, PoisonError};

use pyo3::ffi;
use pyo3::prelude::*;

/// Larger than any record or message.
const HUGE_BYTES: usize = 32 << 20;
/// Error handlers need memory too, so they may allocate this much before the next `MemoryError`.
const GRACE_BYTES: usize = 4 << 20;
const RAW_DOMAIN: c_int = 0;

type Block = *mut c_void;

/// `PyMemAllocatorEx`. The context pointer is declared as an integer, so that threads may share it.
#[repr(C)]
#[derive(Clone, Copy)]
struct RawAllocator {
    context: usize,
    malloc: unsafe extern "C" fn(usize, usize) -> Block,
    calloc: unsafe extern "C" fn(usize, usize, usize) -> Block,
    realloc: unsafe extern "C" fn(usize, Block, usize) -> Block,
    free: unsafe extern "C" fn(usize, Block),
}

/// `PyObjectArenaAllocator`.
#[repr(C)]
#[derive(Clone, Copy)]
struct ArenaAllocator {
    context: usize,
    alloc: unsafe extern "C" fn(usize, usize) -> Block,
    free: unsafe extern "C" fn(usize, Block, usize),
}

// Most of these are outside the stable ABI, but have not changed since Python 3.5.
unsafe extern "C" {
    fn PyMem_GetAllocator(domain: c_int, allocator: *mut RawAllocator);
    fn PyMem_SetAllocator(domain: c_int, allocator: *const RawAllocator);
    fn PyObject_GetArenaAllocator(allocator: *mut ArenaAllocator);
    fn PyObject_SetArenaAllocator(allocator: *const ArenaAllocator);
    fn PyGILState_Check() -> c_int;
    fn PyThread_get_thread_ident() -> c_long;
    fn PyThreadState_SetAsyncExc(thread: c_long, error: *mut ffi::PyObject) -> c_int;
}

struct Account {
    limit: AtomicUsize,
    used: AtomicUsize,
}

/// The size and the account of each counted block, by its address. Any thread may free a block.
type Blocks = HashMap<usize, (usize, Arc<Account>)>;

static ORIGINAL: OnceLock<(RawAllocator, ArenaAllocator)> = OnceLock::new();
static BLOCKS: LazyLock<Mutex<Blocks>> = LazyLock::new(Mutex::default);

thread_local! {
    static CURRENT: RefCell<Option<Arc<Account>>> = const { RefCell::new(None) };
}

/// The memory budget of one task, which may span several calls.
#[pyclass(frozen)]
pub struct MemoryLimit(Arc<Account>);

#[pymethods]
impl MemoryLimit {
    #[new]
    fn new(limit_bytes: usize) -> Self {
        static INSTALL: Once = Once::new();
        INSTALL.call_once(install_hooks);
        Self(Arc::new(Account {
            limit: AtomicUsize::new(limit_bytes),
            used: AtomicUsize::new(0),
        }))
    }

    /// Calls a function. Memory that this thread allocates during the call is charged to the budget
    /// until it is freed.
    fn call<'py>(&self, function: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyAny>> {
        let outer = CURRENT.replace(Some(self.0.clone()));
        let result = function.call0();
        CURRENT.set(outer);
        result
    }
}

/// Replaces Python's raw and arena allocators with counting wrappers. Must run only once.
fn install_hooks() {
    let mut raw = std::mem::MaybeUninit::uninit();
    let mut arenas = std::mem::MaybeUninit::uninit();
    // SAFETY: the caller holds the GIL. The hooks forward each call to the original allocator with
    // its original context, so existing blocks and concurrent calls from other threads remain valid.
    unsafe {
        PyMem_GetAllocator(RAW_DOMAIN, raw.as_mut_ptr());
        PyObject_GetArenaAllocator(arenas.as_mut_ptr());
        let (raw, arenas) = ORIGINAL.get_or_init(|| (raw.assume_init(), arenas.assume_init()));
        let raw_hooks = RawAllocator {
            context: raw.context,
            malloc: raw_malloc,
            calloc: raw_calloc,
            realloc: raw_realloc,
            free: raw_free,
        };
        let arena_hooks = ArenaAllocator {
            context: arenas.context,
            alloc: arena_alloc,
            free: arena_free,
        };
        PyMem_SetAllocator(RAW_DOMAIN, &raw_hooks);
        PyObject_SetArenaAllocator(&arena_hooks);
    }
}

fn original() -> &'static (RawAllocator, ArenaAllocator) {
    ORIGINAL
        .get()
        .expect("ORIGINAL is set before the hooks are installed")
}

fn lock_blocks() -> MutexGuard<'static, Blocks> {
    BLOCKS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Allocates a block, and charges it to this thread's account, if there is one.
///
/// Above the limit, a huge allocation returns null. A smaller one succeeds, because C extensions may
/// crash otherwise, but schedules a `MemoryError` and raises the limit for the error handler.
fn allocate_counted(size: usize, allocate: impl FnOnce() -> Block) -> Block {
    let Ok(Some(account)) = CURRENT.try_with(|current| current.borrow().clone()) else {
        return allocate();
    };
    let needed = account.used.load(Relaxed).saturating_add(size);
    if needed > account.limit.load(Relaxed) {
        if size >= HUGE_BYTES {
            return null_mut();
        }
        // SAFETY: `PyThreadState_SetAsyncExc` requires the GIL, which `PyGILState_Check` confirms.
        unsafe {
            if PyGILState_Check() == 1 {
                account.limit.store(needed + GRACE_BYTES, Relaxed);
                PyThreadState_SetAsyncExc(PyThread_get_thread_ident(), ffi::PyExc_MemoryError);
            }
        }
    }
    let block = allocate();
    if !block.is_null() {
        count_block(block, size, account);
    }
    block
}

fn count_block(block: Block, size: usize, account: Arc<Account>) {
    account.used.fetch_add(size, Relaxed);
    lock_blocks().insert(block as usize, (size, account));
}

/// Refunds a block to its account. Call this before freeing the block, because another thread may
/// reuse the address afterwards.
fn forget_block(block: Block) -> Option<(usize, Arc<Account>)> {
    let (size, account) = lock_blocks().remove(&(block as usize))?;
    account.used.fetch_sub(size, Relaxed);
    Some((size, account))
}

unsafe extern "C" fn raw_malloc(context: usize, size: usize) -> Block {
    allocate_counted(size, || unsafe { (original().0.malloc)(context, size) })
}

unsafe extern "C" fn raw_calloc(context: usize, count: usize, size: usize) -> Block {
    allocate_counted(count.saturating_mul(size), || unsafe {
        (original().0.calloc)(context, count, size)
    })
}

unsafe extern "C" fn raw_realloc(context: usize, old: Block, size: usize) -> Block {
    let counted = forget_block(old);
    let block = allocate_counted(size, || unsafe {
        (original().0.realloc)(context, old, size)
    });
    // A failed realloc leaves the old block allocated.
    if let (true, Some((old_size, account))) = (block.is_null(), counted) {
        count_block(old, old_size, account);
    }
    block
}

unsafe extern "C" fn raw_free(context: usize, block: Block) {
    forget_block(block);
    unsafe { (original().0.free)(context, block) };
}

unsafe extern "C" fn arena_alloc(context: usize, size: usize) -> Block {
    allocate_counted(size, || unsafe { (original().1.alloc)(context, size) })
}

unsafe extern "C" fn arena_free(context: usize, block: Block, size: usize) {
    forget_block(block);
    unsafe { (original().1.free)(context, block, size) };
}
