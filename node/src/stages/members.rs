//! Decides which node of a process generates, and on which GPUs.
//!
//! The first node to open its stage stream takes the [`Role`], and the next one gets it when that
//! stream ends. It generates on the GPUs of all nodes that have neither left nor lost theirs.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use obelysk_cuda::budget::generation_limit;
use obelysk_cuda::generation::GenerationGpu;
use tokio::sync::OwnedMutexGuard;

use crate::suites::ModelEngine;

/// The way in which generation gives up a node's GPUs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Withdrawal {
    /// The answers in progress finish or move first.
    Orderly,
    /// The GPUs are not trusted any more, so those answers are prefilled again.
    Abrupt,
}

/// The GPUs of one node.
pub(super) struct Member {
    engine: Arc<dyn ModelEngine>,
    /// The memory budget of each, with the part for proving.
    pub(super) gpu_budgets: Vec<usize>,
    /// Whether generation leaves a part of that to proving.
    proves: bool,
}

impl Member {
    /// Returns generation's share of the GPUs. Generation cannot wait, so the engine's caches give
    /// way when they fill that share.
    pub(super) fn generation_gpus(&self) -> impl Iterator<Item = GenerationGpu> {
        self.engine.generation_gpus().into_iter().map(|gpu| {
            let engine = self.engine.clone();
            let budget = gpu.info().budget;
            let bytes = if self.proves {
                generation_limit(budget)
            } else {
                budget
            };
            gpu.shared(bytes, move || engine.free_gpu_caches())
        })
    }

    fn has_lost_gpus(&self) -> bool {
        let fallback = self.engine.proving_fallback();
        fallback.is_some_and(|fallback| fallback.is_permanent)
    }
}

/// The right to generate for the process.
pub(super) struct Role {
    holder: Arc<Mutex<Option<String>>>,
    _guard: OwnedMutexGuard<()>,
}

impl Drop for Role {
    fn drop(&mut self) {
        *lock(&self.holder) = None;
    }
}

/// The nodes of a process, by index.
#[derive(Default)]
pub(super) struct Members {
    members: Vec<Member>,
    withdrawals: Mutex<BTreeMap<usize, Withdrawal>>,
    role: Arc<tokio::sync::Mutex<()>>,
    /// The name of the node that has the role.
    holder: Arc<Mutex<Option<String>>>,
    /// The names of the nodes that have ever had it.
    all_holders: Mutex<BTreeSet<String>>,
}

impl fmt::Debug for Members {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} members", self.members.len())
    }
}

impl Members {
    pub(super) fn push(&mut self, engine: Arc<dyn ModelEngine>) {
        let gpus = engine.generation_gpus();
        self.members.push(Member {
            gpu_budgets: gpus.iter().map(|gpu| gpu.info().budget).collect(),
            engine,
            proves: true,
        });
    }

    /// Lets generation take all the memory of the present nodes' GPUs.
    pub(super) fn reserve_nothing_for_proving(&mut self) {
        for member in &mut self.members {
            member.proves = false;
        }
    }

    pub(super) fn get(&self, index: usize) -> Option<&Member> {
        self.members.get(index)
    }

    /// Returns the engine of a node.
    pub(super) fn engine(&self, index: usize) -> Option<&dyn ModelEngine> {
        self.get(index).map(|member| &*member.engine)
    }

    pub(super) fn withdraw(&self, index: usize, how: Withdrawal) {
        let mut withdrawals = lock(&self.withdrawals);
        let recorded = withdrawals.entry(index).or_insert(how);
        *recorded = how.max(*recorded);
    }

    /// Returns how a node's GPUs have become unavailable, if they have.
    pub(super) fn withdrawal(&self, index: usize) -> Option<Withdrawal> {
        let is_lost = self.get(index).is_some_and(Member::has_lost_gpus);
        let recorded = lock(&self.withdrawals).get(&index).copied();
        recorded.max(is_lost.then_some(Withdrawal::Abrupt))
    }

    /// Returns the nodes whose GPUs can generate.
    pub(super) fn available(&self) -> Vec<usize> {
        let is_available = |&index: &usize| {
            !self.members[index].gpu_budgets.is_empty() && self.withdrawal(index).is_none()
        };
        (0..self.members.len()).filter(is_available).collect()
    }

    /// Takes the role if it is free.
    pub(super) fn try_take_role(&self, name: &str) -> Option<Role> {
        let guard = self.role.clone().try_lock_owned().ok()?;
        Some(self.role_with(guard, name))
    }

    /// Waits for the role.
    pub(super) async fn take_role(&self, name: &str) -> Role {
        self.role_with(self.role.clone().lock_owned().await, name)
    }

    fn role_with(&self, guard: OwnedMutexGuard<()>, name: &str) -> Role {
        *lock(&self.holder) = Some(name.to_owned());
        lock(&self.all_holders).insert(name.to_owned());
        Role {
            holder: self.holder.clone(),
            _guard: guard,
        }
    }

    pub(super) fn has_had_role(&self, name: &str) -> bool {
        lock(&self.all_holders).contains(name)
    }

    /// Returns the name of the node that generates.
    pub(super) fn generating_node(&self) -> Option<String> {
        lock(&self.holder).clone()
    }
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
