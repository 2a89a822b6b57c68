//! Synchronises a ledger, the wallet's local copy of one shielded pool, with Starknet: rewinds it
//! to the last block that is still on the chain, then applies all later events. "Node" here means a
//! Starknet node.
//!
//! The resulting Merkle tree of notes must match the size and root reported by the contract, so a
//! node that omits a leaf is detected. Memos (notes encrypted for their owners), nullifiers (tags
//! that mark notes as spent) and spends that append no leaf are not authenticated. After an error,
//! the ledger must be discarded. If the node is merely lagging, the scan waits for it and never
//! rewinds the ledger.

use crate::contract::{Pool, PoolInfo};
use crate::ledger::{Ledger, NoteDetector};
use crate::{Keys, PoolError, address};
use obelysk_starknet::events::Block;
use obelysk_starknet::terminal::note;

/// Scans up to the latest block. Returns whether a chain reorganisation dropped blocks that had
/// been scanned before.
pub async fn scan(pool: &Pool, keys: &Keys, ledger: &mut Ledger) -> Result<bool, PoolError> {
    let (mut head, mut info) = pool.latest(ledger.block()).await?;
    // After a reorganisation, a public chain soon reaches its old height again, so a shorter chain
    // means a lagging node. A local chain stays shorter.
    if head.number < ledger.block() && !pool.chain.is_local() {
        return Err(PoolError::Late(format!(
            "the node is at block {}, behind the wallet's block {}: repeat the command later, or \
             use another node with --rpc. If the node is right, run `pool scan --from-start`",
            head.number,
            ledger.block()
        )));
    }
    let mut has_dropped_blocks = rewind(pool, ledger, head).await?;
    loop {
        // `marks` holds the ledger's recent checkpoints, oldest first.
        let is_incremental = !ledger.marks.is_empty();
        match advance(pool, keys, ledger, head, &info).await {
            // A local node's block hashes depend only on the block numbers, even after a restart,
            // so a different chain shows up only as inconsistent events.
            Err(PoolError::Events(_)) if is_incremental && pool.chain.is_local() => {
                note("the local node's chain has changed: scanning again from the start");
                ledger.rewind(0);
                has_dropped_blocks = true;
                (head, info) = pool.latest(0).await?;
            }
            result => break result?,
        }
    }
    Ok(has_dropped_blocks)
}

/// Applies the events between the ledger's last checkpoint and `head`, then checks the resulting
/// tree and deposit count against the contract's `info`.
async fn advance(
    pool: &Pool,
    keys: &Keys,
    ledger: &mut Ledger,
    head: Block,
    info: &PoolInfo,
) -> Result<(), PoolError> {
    pool.update_tokens(&mut ledger.tokens).await?;
    let from = ledger
        .marks
        .last()
        .map_or(pool.info.first_block, |checkpoint| {
            checkpoint.block.saturating_add(1)
        });
    if from <= head.number {
        let mut detector = NoteDetector {
            domain: pool.domain,
            keys,
            known_notes: Default::default(),
        };
        // `openings` are notes that payers handed over directly, in text form.
        for text in &ledger.openings {
            let known_note = address::decode_opening(text)?;
            detector
                .known_notes
                .insert(known_note.commitment(&pool.domain)?, known_note);
        }
        pool.read_events(from, head, &mut |emitted, event| {
            let block = Block {
                number: emitted.block_number,
                hash: emitted.block_hash,
            };
            ledger.apply(&detector, block, emitted.transaction_hash, event)
        })
        .await?;
    }
    if !pool.contains_block(head).await? {
        return Err(PoolError::Events(format!(
            "the chain changed while block {} was being read",
            head.number
        )));
    }
    // `crowd` is the number of deposits so far, by asset.
    let deposits: u64 = ledger.advance_to(head).crowd.values().sum();
    if (ledger.leaves.len(), deposits) != (info.tree_size as usize, info.deposit_count)
        || ledger.root()? != info.root
    {
        return Err(PoolError::Events(format!(
            "the events do not match the pool's Merkle tree at block {}",
            head.number
        )));
    }
    Ok(())
}

/// Rewinds the ledger to its last checkpoint that is still on the chain. Returns whether any
/// checkpoint was dropped.
async fn rewind(pool: &Pool, ledger: &mut Ledger, head: Block) -> Result<bool, PoolError> {
    // A block hash commits to all earlier blocks, so the valid checkpoints form a prefix, which a
    // binary search finds. Usually all are valid, so the newest is tried first.
    let mut valid_count = 0;
    let mut upper_bound = ledger
        .marks
        .partition_point(|checkpoint| checkpoint.block <= head.number);
    let mut probe = upper_bound;
    while valid_count < upper_bound {
        let checkpoint = &ledger.marks[probe - 1];
        if pool
            .contains_block(Block {
                number: checkpoint.block,
                hash: checkpoint.hash,
            })
            .await?
        {
            valid_count = probe;
        } else {
            upper_bound = probe - 1;
        }
        probe = (valid_count + upper_bound).div_ceil(2);
    }
    let Some(first_dropped) = ledger.marks.get(valid_count) else {
        return Ok(false);
    };
    note(&format!(
        "the chain no longer has block {}: scanning again from there",
        first_dropped.block
    ));
    ledger.rewind(valid_count);
    Ok(true)
}
