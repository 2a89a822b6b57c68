//! Tracks a shielded pool's Merkle roots and nullifiers (the tags that mark notes as spent) from
//! its events, so that a relayer can refuse invalid spends without querying its Starknet node for
//! each one.

use crate::PoolError;
use crate::contract::Pool;
use crate::event::Event;
use obelysk_starknet::Felt;
use obelysk_starknet::events::Block;
use obelysk_starknet::terminal::note;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// Minimum time between the starts of two refreshes, regardless of how many spends arrive.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// The roots and nullifiers of a pool as of one block.
#[derive(Default)]
pub(crate) struct PoolSnapshot {
    pub head: Option<Block>,
    pub roots: BTreeSet<Felt>,
    pub nullifiers: BTreeSet<Felt>,
}

impl PoolSnapshot {
    /// Brings the snapshot up to the latest block, and rebuilds it if the chain has been
    /// reorganised.
    async fn advance(&mut self, pool: &Pool) -> Result<(), PoolError> {
        // If the node is behind, the existing snapshot is used instead of waiting for the node.
        let (head, info) = pool.latest(0).await?;
        if let Some(previous_head) = self.head {
            let is_behind = head.number < previous_head.number;
            if is_behind || head == previous_head || pool.contains_block(previous_head).await? {
                self.read_events(pool, previous_head.number.saturating_add(1), head)
                    .await?;
                // On a local node, block hashes do not distinguish one chain from another, so the
                // root is checked as well.
                if self.roots.contains(&info.root) {
                    return Ok(());
                }
            }
        }
        let mut rebuilt = Self {
            roots: BTreeSet::from([info.root]),
            ..Self::default()
        };
        rebuilt
            .read_events(pool, pool.info.first_block, head)
            .await?;
        *self = rebuilt;
        Ok(())
    }

    async fn read_events(&mut self, pool: &Pool, from: u64, head: Block) -> Result<(), PoolError> {
        if from > head.number {
            return Ok(());
        }
        pool.read_events(from, head, &mut |_, event| {
            match event {
                Event::Grown { root, .. } => self.roots.extend([root]),
                Event::Spent { nullifiers, .. } => self.nullifiers.extend(nullifiers),
                _ => {}
            }
            Ok(())
        })
        .await?;
        self.head = Some(head);
        Ok(())
    }
}

/// Holds a snapshot of a pool and refreshes it on demand.
pub(crate) struct PoolWatcher {
    pool: Pool,
    snapshot: PoolSnapshot,
    /// Start time of the latest refresh, and whether it succeeded.
    last_refresh: (Instant, bool),
}

impl PoolWatcher {
    pub(crate) async fn new(pool: Pool) -> Result<Self, PoolError> {
        let mut snapshot = PoolSnapshot::default();
        let started_at = Instant::now();
        snapshot.advance(&pool).await?;
        Ok(Self {
            pool,
            snapshot,
            last_refresh: (started_at, true),
        })
    }

    /// Returns the snapshot from a refresh that started after `moment`, or `None` if that refresh
    /// failed. All waiting callers share one refresh.
    pub(crate) async fn snapshot_after(&mut self, moment: Instant) -> Option<&PoolSnapshot> {
        if self.last_refresh.0 <= moment {
            sleep_until(self.last_refresh.0 + MIN_REFRESH_INTERVAL).await;
            let started_at = Instant::now();
            let result = self.snapshot.advance(&self.pool).await;
            self.last_refresh = (
                started_at,
                result
                    .inspect_err(|error| note(&format!("cannot read the pool's state: {error}")))
                    .is_ok(),
            );
        }
        self.last_refresh.1.then_some(&self.snapshot)
    }
}
