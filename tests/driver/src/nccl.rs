//! Models NCCL's non-blocking communicators and its copies between two GPUs.
//!
//! A group's work starts only after its communicators have been polled, as it would on NCCL's own
//! thread. A send and its receive are then put in their streams, and the copy runs when both
//! streams have reached it. The model opens no socket.

use crate::FAULT_PREFIX;
use crate::cuda::Out;
use crate::machine::{CURRENT_GPU, Failure, Handles, Machine, machine};
use crate::scenario::LinkFault;
use crate::streams::{Operation, Point};
use std::cell::RefCell;
use std::ffi::{c_char, c_int, c_uint};

/// NCCL 2.27.5.
const VERSION: c_int = 22_705;
/// The value by which NCCL recognises a configuration.
const CONFIG_MAGIC: c_uint = 0xcafe_beef;
/// `ncclUint8`.
const BYTE_TYPE: c_int = 1;
/// Number of polls for which a healthy group is in progress.
const POLLS_IN_PROGRESS: u32 = 3;

/// NCCL's result codes, with the values of `nccl.h`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
enum Status {
    Success = 0,
    SystemError = 2,
    InvalidUsage = 5,
    InProgress = 7,
}

/// The identifier that the ranks of one set of communicators share.
#[derive(Clone, Copy)]
#[repr(C)]
struct UniqueId([u8; 128]);

/// The start of `ncclConfig_t`.
#[repr(C)]
struct Config {
    size: usize,
    magic: c_uint,
    version: c_uint,
    blocking: c_int,
}

struct Communicator {
    gpu: usize,
    rank: c_int,
    rank_count: c_int,
    /// The latest group, until it has finished.
    group: Option<usize>,
    has_failed: bool,
}

/// A send or a receive.
#[derive(Clone, Copy)]
struct End {
    communicator: usize,
    gpu: usize,
    rank: c_int,
    peer: c_int,
    stream: usize,
    address: u64,
    bytes: usize,
}

/// The calls of one group.
#[derive(Default)]
struct Calls {
    created: Vec<usize>,
    sends: Vec<End>,
    receives: Vec<End>,
}

/// A group that has been ended and has not finished.
struct Group {
    communicators: Vec<usize>,
    /// `None` if it never finishes.
    polls_left: Option<u32>,
    /// Each send with its receive.
    copies: Vec<[End; 2]>,
}

/// A copy that is in its two streams.
struct Exchange {
    /// The send and the receive.
    ends: [End; 2],
    /// The points at which the streams reach it.
    starts: [Point; 2],
    fault: Option<LinkFault>,
    is_over: bool,
}

/// NCCL's state.
#[derive(Default)]
pub(crate) struct Network {
    communicators: Handles<Communicator>,
    groups: Handles<Group>,
    exchanges: Vec<Exchange>,
}

thread_local! {
    /// The group that this thread has started.
    static OPEN_GROUP: RefCell<Option<Calls>> = const { RefCell::new(None) };
}

/// A misuse of NCCL by the program.
struct Misuse(&'static str);

impl From<Failure> for Misuse {
    fn from(_: Failure) -> Self {
        Self("a handle or a buffer is invalid, or belongs to another GPU")
    }
}

fn require(is_met: bool, misuse: &'static str) -> Result<(), Misuse> {
    is_met.then_some(()).ok_or(Misuse(misuse))
}

/// Runs an API function, and returns its result code.
fn call(name: &str, body: impl FnOnce(&mut Machine) -> Result<Status, Misuse>) -> Status {
    let mut machine = machine();
    machine.count(name, 1);
    body(&mut machine).unwrap_or_else(|Misuse(reason)| {
        eprintln!("{FAULT_PREFIX}{name}: {reason}");
        Status::InvalidUsage
    })
}

/// Adds a call to this thread's group. A single thread that drives several ranks needs one.
fn add_to_group(add: impl FnOnce(&mut Calls)) -> Result<Status, Misuse> {
    OPEN_GROUP
        .with_borrow_mut(|calls| calls.as_mut().map(add))
        .map(|()| Status::Success)
        .ok_or(Misuse("outside a group, the call waits for its peer"))
}

impl Machine {
    /// Checks the arguments of a send or a receive.
    fn end(
        &mut self,
        address: u64,
        bytes: usize,
        data_type: c_int,
        peer: c_int,
        handle: usize,
        stream: usize,
    ) -> Result<End, Misuse> {
        let communicator = self.network.communicators.get(handle)?;
        let Communicator { gpu, rank, .. } = *communicator;
        require(
            communicator.group.is_none(),
            "the communicator is still in progress",
        )?;
        self.memory.check(gpu, address)?;
        require(data_type == BYTE_TYPE, "only bytes are modelled")?;
        require(
            !self.memory.is_pooled(address),
            "a peer cannot access pool memory",
        )?;
        Ok(End {
            communicator: handle,
            gpu,
            rank,
            peer,
            stream: self.stream(gpu, stream)?,
            address,
            bytes,
        })
    }

    /// Checks that a group is complete, and starts it.
    fn start_group(&mut self, mut calls: Calls) -> Result<(), Misuse> {
        let network = &mut self.network;
        for (rank, &handle) in calls.created.iter().enumerate() {
            let created = network.communicators.get(handle)?;
            require(
                created.rank as usize == rank && created.rank_count as usize == calls.created.len(),
                "a group must create all ranks",
            )?;
        }
        let mut copies = Vec::new();
        for send in calls.sends {
            let is_match = |end: &End| {
                end.rank == send.peer && end.peer == send.rank && end.bytes == send.bytes
            };
            let index = calls.receives.iter().position(is_match);
            let index = index.ok_or(Misuse("a send has no matching receive"))?;
            copies.push([send, calls.receives.remove(index)]);
        }
        require(calls.receives.is_empty(), "a receive has no matching send")?;
        let is_hung = match self.scenario.link_fault(network.exchanges.len()) {
            Some(LinkFault::HungCreation) => !calls.created.is_empty(),
            Some(LinkFault::HungConnection) => !copies.is_empty(),
            _ => false,
        };
        let mut communicators = calls.created;
        communicators.extend(copies.iter().flatten().map(|end| end.communicator));
        let group = network.groups.insert(Group {
            communicators: communicators.clone(),
            polls_left: (!is_hung).then_some(POLLS_IN_PROGRESS),
            copies,
        });
        for handle in communicators {
            network.communicators.get(handle)?.group = Some(group);
        }
        Ok(())
    }

    /// Lets a communicator's group make progress, and returns the communicator's state.
    fn poll(&mut self, handle: usize) -> Result<Status, Failure> {
        let communicator = self.network.communicators.get(handle)?;
        if communicator.has_failed {
            return Ok(Status::SystemError);
        }
        let Some(group) = communicator.group else {
            return Ok(Status::Success);
        };
        match &mut self.network.groups.get(group)?.polls_left {
            Some(0) => self.finish_group(group)?,
            Some(polls_left) => *polls_left -= 1,
            None => {}
        }
        Ok(Status::InProgress)
    }

    /// Puts a group's copies into their streams.
    fn finish_group(&mut self, group: usize) -> Result<(), Failure> {
        let group = self.network.groups.remove(group)?;
        for handle in group.communicators {
            self.network.communicators.get(handle)?.group = None;
        }
        for ends in group.copies {
            let number = self.network.exchanges.len();
            let starts = ends.map(|end| self.order_next(end.stream));
            for end in ends {
                self.enqueue(end.stream, Operation::Exchange(number))?;
            }
            self.network.exchanges.push(Exchange {
                ends,
                starts,
                fault: self.scenario.link_fault(number),
                is_over: false,
            });
        }
        Ok(())
    }

    /// Runs a copy that one of its streams has reached. Returns `false` if it cannot finish.
    pub fn run_exchange(&mut self, number: usize) -> Result<bool, Failure> {
        let Exchange {
            ends: [from, to],
            starts,
            fault,
            is_over,
        } = self.network.exchanges[number];
        if is_over {
            return Ok(true);
        }
        let can_run = self.run_until(starts[0])? && self.run_until(starts[1])?;
        if !can_run || fault == Some(LinkFault::HungCopy) {
            return Ok(false);
        }
        self.network.exchanges[number].is_over = true;
        if fault == Some(LinkFault::FailedCopy) {
            self.network.communicators.get(to.communicator)?.has_failed = true;
            self.abandon(to)?;
            return Ok(true);
        }
        self.memory
            .contents
            .copy(to.address, from.address, to.bytes)?;
        if fault == Some(LinkFault::CorruptedCopy) {
            let mut first = [0];
            self.memory.read(to.gpu, to.address, &mut first)?;
            self.memory.write(to.gpu, to.address, &[first[0] ^ 1])?;
        }
        self.count("bytes between GPUs", to.bytes as u64);
        Ok(true)
    }

    /// Leaves garbage in the buffer of a receive that has failed or was aborted.
    fn abandon(&mut self, receive: End) -> Result<(), Failure> {
        let garbage = vec![u8::MAX; receive.bytes];
        self.memory.write(receive.gpu, receive.address, &garbage)
    }
}

#[unsafe(no_mangle)]
extern "C" fn ncclGetVersion(out: Out<'_, c_int>) -> Status {
    out.write(VERSION);
    Status::Success
}

#[unsafe(no_mangle)]
extern "C" fn ncclGetErrorString(code: c_int) -> *const c_char {
    if code == Status::InvalidUsage as c_int {
        c"invalid usage".as_ptr()
    } else {
        c"unhandled system error".as_ptr()
    }
}

#[unsafe(no_mangle)]
extern "C" fn ncclGetUniqueId(out: Out<'_, UniqueId>) -> Status {
    call("ncclGetUniqueId", |machine| {
        let interface = std::env::var("NCCL_SOCKET_IFNAME").unwrap_or_default();
        machine.count(&format!("interface {interface}"), 1);
        out.write(UniqueId([0; 128]));
        Ok(Status::Success)
    })
}

#[unsafe(no_mangle)]
extern "C" fn ncclCommInitRankConfig(
    out: Out<'_, usize>,
    rank_count: c_int,
    _id: UniqueId,
    rank: c_int,
    config: &Config,
) -> Status {
    call("ncclCommInitRankConfig", |machine| {
        let is_valid = config.magic == CONFIG_MAGIC
            && config.size >= size_of::<Config>()
            && config.version <= VERSION as c_uint;
        require(is_valid, "the configuration is not initialised")?;
        require(
            config.blocking == 0,
            "a blocking communicator may wait for ever",
        )?;
        let handle = machine.network.communicators.insert(Communicator {
            gpu: CURRENT_GPU.get().ok_or(Misuse("no context is current"))?,
            rank,
            rank_count,
            group: None,
            has_failed: false,
        });
        out.write(handle);
        add_to_group(|calls| calls.created.push(handle))
    })
}

#[unsafe(no_mangle)]
extern "C" fn ncclCommGetAsyncError(communicator: usize, out: Out<'_, Status>) -> Status {
    call("ncclCommGetAsyncError", |machine| {
        out.write(machine.poll(communicator)?);
        Ok(Status::Success)
    })
}

/// Ends the communicator's copies, so that their streams continue.
#[unsafe(no_mangle)]
extern "C" fn ncclCommAbort(communicator: usize) -> Status {
    call("ncclCommAbort", |machine| {
        machine.network.communicators.remove(communicator)?;
        for number in 0..machine.network.exchanges.len() {
            let Exchange { ends, is_over, .. } = machine.network.exchanges[number];
            if !is_over && ends.iter().any(|end| end.communicator == communicator) {
                machine.network.exchanges[number].is_over = true;
                machine.abandon(ends[1])?;
            }
        }
        Ok(Status::Success)
    })
}

#[unsafe(no_mangle)]
extern "C" fn ncclGroupStart() -> Status {
    call("ncclGroupStart", |_| {
        let outer = OPEN_GROUP.replace(Some(Calls::default()));
        require(outer.is_none(), "an earlier group was not ended")?;
        Ok(Status::Success)
    })
}

#[unsafe(no_mangle)]
extern "C" fn ncclGroupEnd() -> Status {
    call("ncclGroupEnd", |machine| {
        machine.start_group(OPEN_GROUP.take().ok_or(Misuse("no group was started"))?)?;
        Ok(Status::InProgress)
    })
}

#[unsafe(no_mangle)]
extern "C" fn ncclSend(
    address: u64,
    count: usize,
    data_type: c_int,
    peer: c_int,
    communicator: usize,
    stream: usize,
) -> Status {
    call("ncclSend", |machine| {
        let end = machine.end(address, count, data_type, peer, communicator, stream)?;
        add_to_group(|calls| calls.sends.push(end))
    })
}

#[unsafe(no_mangle)]
extern "C" fn ncclRecv(
    address: u64,
    count: usize,
    data_type: c_int,
    peer: c_int,
    communicator: usize,
    stream: usize,
) -> Status {
    call("ncclRecv", |machine| {
        let end = machine.end(address, count, data_type, peer, communicator, stream)?;
        add_to_group(|calls| calls.receives.push(end))
    })
}
