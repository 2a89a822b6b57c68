//! Finishes a kernel: orders its basic blocks so that diverged lanes meet again, and maps its
//! virtual registers to few enough slots to stay in the CPU's caches.

use crate::error::ParseError;
use crate::lower::{Draft, DraftBlock};
use crate::program::{BasicBlock, InputSlot, Kernel, Operation, Register, Variable};
use crate::syntax::Function;
use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};
use std::sync::Arc;

/// The most threads that a block can have.
const MAX_THREADS: u32 = 1024;

pub(crate) fn finish(
    mut draft: Draft,
    function: &Function,
    variables: Arc<Vec<Variable>>,
) -> Result<Kernel, ParseError> {
    let mut drafts = reorder(std::mem::take(&mut draft.blocks));
    let slots = assign_slots(&mut drafts, &draft);
    let slot_count = slots.iter().max().map_or(0, |&last| last as usize + 1);
    if slot_count > usize::from(u16::MAX) {
        return Err(ParseError {
            line: function.ptx_line,
            reason: format!("`{}` needs {slot_count} registers at once", function.name),
        });
    }
    let mut operations = Vec::new();
    let mut lines = Vec::new();
    let mut blocks = Vec::new();
    for mut block in drafts {
        let start = operations.len();
        for step in &block.steps {
            operations.push(Operation {
                code: step.code,
                writes: slots_of(&step.writes, &slots),
                reads: slots_of(&step.reads, &slots),
            });
            lines.push(step.line);
        }
        if let Some(register) = block.exit.register_mut() {
            *register = slots[*register as usize];
        }
        blocks.push(BasicBlock {
            operations: start..operations.len(),
            exit: block.exit,
            exit_line: block.exit_line,
            instructions: block.instructions,
            instruction_count: block.instructions.total(),
        });
    }
    let inputs = draft.inputs.iter().map(|(&input, &register)| InputSlot {
        input,
        slot: slots[register as usize] as usize,
    });
    Ok(Kernel {
        name: function.name.to_owned(),
        inputs: inputs.collect(),
        parameters: draft.parameters,
        max_threads: function.max_threads.unwrap_or(MAX_THREADS).min(MAX_THREADS),
        static_shared_bytes: draft.static_shared_bytes,
        local_bytes: draft.local_bytes,
        variables,
        blocks,
        operations,
        lines,
        slot_count,
    })
}

fn slots_of<const N: usize>(registers: &[Register], slots: &[u32]) -> [u16; N] {
    std::array::from_fn(|i| {
        registers
            .get(i)
            .map_or(0, |&register| slots[register as usize] as u16)
    })
}

fn successors(block: &mut DraftBlock) -> Vec<usize> {
    block
        .exit
        .targets_mut()
        .into_iter()
        .map(|target| *target)
        .collect()
}

/// Returns the reachable blocks in reverse postorder, in which only loops branch backwards.
fn reverse_postorder(successors: &[Vec<usize>]) -> Vec<usize> {
    let mut order = Vec::new();
    let mut is_visited = vec![false; successors.len()];
    is_visited[0] = true;
    let mut stack = vec![(0, successors[0].iter())];
    while let Some((block, remaining)) = stack.last_mut() {
        if let Some(&next) = remaining.find(|&&next| !is_visited[next]) {
            is_visited[next] = true;
            stack.push((next, successors[next].iter()));
        } else {
            order.push(*block);
            stack.pop();
        }
    }
    order.reverse();
    order
}

/// Sorts the blocks topologically and makes each loop contiguous. The lanes that leave a branch or
/// a loop first are then at a higher block than the others, and wait for them.
fn reorder(mut blocks: Vec<DraftBlock>) -> Vec<DraftBlock> {
    let successors: Vec<Vec<usize>> = blocks.iter_mut().map(successors).collect();
    let mut order = reverse_postorder(&successors);
    let mut rank = vec![0; blocks.len()];
    let mut predecessors = vec![Vec::new(); blocks.len()];
    for (position, &block) in order.iter().enumerate() {
        rank[block] = position;
        successors[block]
            .iter()
            .for_each(|&next| predecessors[next].push(block));
    }
    // A block's key lists the headers of the loops around it, outermost first, and then itself.
    let mut keys = vec![Vec::new(); blocks.len()];
    for &header in &order {
        let mut body = BTreeSet::from([header]);
        let mut pending = predecessors[header].clone();
        while let Some(block) = pending.pop() {
            if rank[block] > rank[header] && body.insert(block) {
                pending.extend(&predecessors[block]);
            }
        }
        body.into_iter()
            .for_each(|block| keys[block].push(rank[header]));
    }
    order.sort_by_key(|&block| &keys[block]);
    for (position, &block) in order.iter().enumerate() {
        rank[block] = position;
    }
    let mut blocks: Vec<Option<DraftBlock>> = blocks.into_iter().map(Some).collect();
    let mut sorted: Vec<DraftBlock> = order
        .iter()
        .filter_map(|&block| blocks[block].take())
        .collect();
    for target in sorted.iter_mut().flat_map(|block| block.exit.targets_mut()) {
        *target = rank[*target];
    }
    sorted
}

/// The positions between which a register holds a value.
#[derive(Clone, Copy)]
struct Lifetime {
    first: usize,
    last: usize,
    first_block: usize,
    last_block: usize,
    starts_with_write: bool,
}

/// Returns the lifetime of each register that is used. Every operation and exit has one position.
fn lifetimes(blocks: &mut [DraftBlock], register_count: usize) -> Vec<Option<Lifetime>> {
    let mut lifetimes = vec![None; register_count];
    let mut starts = vec![0];
    for (index, block) in blocks.iter_mut().enumerate() {
        let mut mention = |register: Register, position, is_write| {
            let lifetime = lifetimes[register as usize].get_or_insert(Lifetime {
                first: position,
                last: position,
                first_block: index,
                last_block: index,
                starts_with_write: is_write,
            });
            lifetime.last = position;
            lifetime.last_block = index;
        };
        for (position, step) in (starts[index]..).zip(&block.steps) {
            step.reads
                .iter()
                .for_each(|&register| mention(register, position, false));
            step.writes
                .iter()
                .for_each(|&register| mention(register, position, true));
        }
        let exit_position = starts[index] + block.steps.len();
        if let Some(&mut register) = block.exit.register_mut() {
            mention(register, exit_position, false);
        }
        starts.push(exit_position + 1);
    }
    // Find the outermost loop around each block. A register that is used in several blocks may
    // carry a value around that loop, so it lives throughout.
    let mut loop_start: Vec<usize> = blocks
        .iter_mut()
        .enumerate()
        .map(|(index, block)| successors(block).into_iter().fold(index, usize::min))
        .collect();
    for index in (1..blocks.len()).rev() {
        if loop_start[index] < index {
            loop_start[index - 1] = loop_start[index - 1].min(loop_start[index]);
        }
    }
    let mut loop_end: Vec<usize> = (0..blocks.len()).collect();
    for index in (1..blocks.len()).rev() {
        if loop_start[index] < index {
            loop_end[index - 1] = loop_end[index];
        }
    }
    for index in 1..blocks.len() {
        loop_start[index] = loop_start[loop_start[index]];
    }
    for lifetime in lifetimes.iter_mut().flatten() {
        if lifetime.first_block != lifetime.last_block || !lifetime.starts_with_write {
            lifetime.first = starts[loop_start[lifetime.first_block]];
            lifetime.last = starts[loop_end[lifetime.last_block] + 1];
        }
    }
    lifetimes
}

/// Returns a slot for each register, by linear scan. Inputs have slots of their own.
fn assign_slots(blocks: &mut [DraftBlock], draft: &Draft) -> Vec<u32> {
    let mut lifetimes = lifetimes(blocks, draft.register_count as usize);
    let mut slots = vec![0; lifetimes.len()];
    let mut slot_count = 0;
    for &register in draft.inputs.values() {
        lifetimes[register as usize] = None;
        slots[register as usize] = slot_count;
        slot_count += 1;
    }
    let mut used: Vec<(usize, Lifetime)> = lifetimes
        .into_iter()
        .enumerate()
        .filter_map(|(register, lifetime)| Some((register, lifetime?)))
        .collect();
    used.sort_by_key(|(_, lifetime)| lifetime.first);
    let mut occupied = BinaryHeap::new();
    let mut free = Vec::new();
    for (register, lifetime) in used {
        while let Some(&Reverse((last, slot))) = occupied.peek()
            && last < lifetime.first
        {
            occupied.pop();
            free.push(slot);
        }
        slots[register] = free.pop().unwrap_or_else(|| {
            slot_count += 1;
            slot_count - 1
        });
        occupied.push(Reverse((lifetime.last, slots[register])));
    }
    slots
}
