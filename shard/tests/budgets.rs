//! Tests that caches stay within the budgets of memory and disk, and that no budget changes a proof.

use crate::decoder::fixture::TOY_SECURITY;
use crate::groups::{grouped, int16_toy, proof};
use crate::int16::toys::input;
use crate::joint::{JointModel, encoder};
use obelysk_model::bounded_cache::BoundedCache;
use obelysk_model::machine::{CODEWORD_FOLDER, CacheMemory, DiskBudget, MemoryUse, memory};
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::aggregate::LazyStatement;
use obelysk_protocol::verifier::parsed::assemble;
use obelysk_shard::codeword_cache::CodewordCache;
use obelysk_shard::group::{CommittedGroup, GroupProver, HiddenState, ProofSeed, ProverDevice};
use obelysk_shard::kernels::simd::Simd;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

const AMPLE_BYTES: usize = 1 << 30;

#[test]
fn work_displaces_witnesses_before_products() {
    let memory = CacheMemory::new(100);
    let products = memory.try_claim(MemoryUse::Products, 30).unwrap();
    let mut witnesses = memory.try_claim(MemoryUse::Witnesses, 60).unwrap();
    assert!(memory.try_claim(MemoryUse::Witnesses, 11).is_none());
    assert_eq!(memory.free_bytes(MemoryUse::Weights), 10);
    let excess = || [MemoryUse::Products, MemoryUse::Witnesses].map(|it| memory.excess_bytes(it));
    let mut work = memory.claim(MemoryUse::Work, 50);
    assert_eq!(excess(), [0, 40]);
    work.resize(80);
    witnesses.resize(0);
    assert_eq!(excess(), [10, 10]);
    drop((products, work));
    assert_eq!(memory.free_bytes(MemoryUse::Products), 100);
}

#[test]
fn a_processs_caches_take_at_most_half_of_its_memory() {
    let total = usize::try_from(memory().total).unwrap();
    let free = |purpose| CacheMemory::of_process().free_bytes(purpose);
    assert!(total == 0 || free(MemoryUse::Witnesses) <= total / 2 + 1);
    assert!(total == 0 || free(MemoryUse::Products) <= total / 4 + 1);
}

#[test]
fn a_shrunk_cache_retains_its_oldest_and_newest_values_and_its_limit() {
    let cache = BoundedCache::<u8, u8>::new(50);
    let values = || cache.values().iter().map(|it| **it).collect::<Vec<_>>();
    (0..5).for_each(|key| cache.insert(key, Arc::new(key), 10));
    cache.shrink_to(30);
    assert_eq!(values(), [0, 1, 4]);
    cache.shrink_to(0);
    (5..9).for_each(|key| cache.insert(key, Arc::new(key), 10));
    assert_eq!(values(), [4, 5, 6, 7, 8]);
}

/// A proof, and what its prover retained.
struct Run {
    proof: Vec<u8>,
    /// The size of the witnesses at the start of proving.
    witness_bytes: usize,
    /// The most working memory that a group claimed.
    work_bytes: usize,
    has_recomputed: bool,
}

/// Proves within `memory`. `disturb` runs between committing and proving, and its result lives on.
fn prove_within<T>(
    model: &JointModel,
    input: &PublicInput,
    memory: &CacheMemory,
    disturb: impl FnOnce() -> T,
) -> Run {
    let registered = &model.registered;
    let backend = &Simd::default();
    let devices = [ProverDevice {
        backend,
        model: &model.load::<Blake2s, _>(),
    }];
    let layout = registered.layout(input.tokens());
    let prover = |group| (GroupProver::new(&devices, group).unwrap()).with_memory(memory.clone());
    let state = Mutex::new(Vec::new());
    let mut committed = Vec::new();
    for group in layout.groups() {
        CommittedGroup::fit_waiting(&mut committed, backend, memory, true);
        let received = HiddenState::new(state.lock().unwrap().clone());
        let send = |output: HiddenState<Simd>| *state.lock().unwrap() = output.values().to_vec();
        committed.push(prover(group).commit(input, received, &send).unwrap());
    }
    let _disturbance = disturb();
    CommittedGroup::fit_waiting(&mut committed, backend, memory, false);
    assert_eq!(memory.excess_bytes(MemoryUse::Witnesses), 0);
    let witness_bytes = committed.iter().map(CommittedGroup::witness_bytes).sum();
    let work_bytes = committed
        .iter()
        .map(CommittedGroup::work_bytes)
        .max()
        .unwrap();
    let roots: Vec<_> = committed.iter().map(|group| group.roots()[0]).collect();
    let statement = LazyStatement::new::<Blake2s>(registered, input.clone(), 2).unwrap();
    let seed = ProofSeed::draw(backend, registered, &statement, &roots);
    let (pieces, phases): (Vec<_>, Vec<_>) = (layout.groups().iter().zip(committed))
        .map(|(group, committed)| prover(group).prove(&statement, &seed, committed).unwrap())
        .unzip();
    let mut phases = phases.iter().flat_map(|phases| &phases.0);
    Run {
        proof: assemble(seed.header(registered, &statement), pieces).write(),
        witness_bytes,
        work_bytes,
        has_recomputed: phases.any(|(name, _)| *name == "commit again"),
    }
}

#[test]
#[ignore = "slow"]
fn witnesses_are_compacted_and_then_evicted_as_memory_gets_short() {
    let model = grouped::<Blake2s>(int16_toy(3), &[2, 1, 2], TOY_SECURITY);
    let input = input(&model.model, &[(3, 2)], 0);
    let expected = proof::<Blake2s>(&model, &input);
    let memory = CacheMemory::new(AMPLE_BYTES);
    let ample = prove_within(&model, &input, &memory, || ());
    assert!(ample.proof == expected && !ample.has_recomputed);

    // Other work leaves exactly enough, then a byte less, then less and less.
    let with_room = |bytes: usize| {
        let other_work = || memory.claim(MemoryUse::Work, AMPLE_BYTES - ample.work_bytes - bytes);
        let run = prove_within(&model, &input, &memory, other_work);
        assert!(run.proof == expected && run.witness_bytes <= bytes);
        assert_eq!(memory.free_bytes(MemoryUse::Witnesses), AMPLE_BYTES);
        run
    };
    assert_eq!(
        with_room(ample.witness_bytes).witness_bytes,
        ample.witness_bytes
    );
    let compacted = with_room(ample.witness_bytes - 1);
    assert!(!compacted.has_recomputed);
    let mut halved = (1..usize::BITS).map(|halvings| with_room(ample.witness_bytes >> halvings));
    assert!(halved.any(|run| run.has_recomputed));

    let starved = prove_within(&model, &input, &CacheMemory::new(0), || ());
    assert!(starved.proof == expected && starved.witness_bytes == 0);
}

/// Writes 100 bytes of a model's codewords, which were last used `hours` ago.
fn codewords(models: &Path, model: &str, group: usize, hours: u64) -> PathBuf {
    let folder = models.join(model).join(CODEWORD_FOLDER);
    fs::create_dir_all(&folder).unwrap();
    let path = folder.join(format!("group-{group:03}.v1"));
    fs::write(&path, [0; 100]).unwrap();
    set_idle(&path, hours);
    path
}

fn set_idle(path: &Path, hours: u64) {
    let time = SystemTime::now() - Duration::from_secs(3600 * hours);
    File::open(path).unwrap().set_modified(time).unwrap();
}

#[test]
fn products_evict_the_least_recently_used_codewords() {
    let models = tempfile::tempdir().unwrap();
    let files = [("a", 0, 1), ("b", 0, 3), ("b", 1, 0)]
        .map(|(model, group, hours)| codewords(models.path(), model, group, hours));
    let exist = || files.each_ref().map(|file| file.exists());
    let weights = models.path().join("b/group-000.tree");
    fs::write(&weights, [0; 100]).unwrap();
    let budget = DiskBudget::for_model(&models.path().join("a")).with_limit(400);

    let first = budget.claim(100).unwrap();
    assert!(budget.claim(301).is_none());
    assert_eq!(exist(), [true; 3]);
    let second = budget.claim(1).unwrap();
    assert_eq!(exist(), [true, false, true]);
    drop((first, second));
    assert!(budget.claim(400).is_some());
    assert!(exist() == [false; 3] && weights.exists());
    // No setting makes more fit than the disk has.
    assert!(budget.with_limit(u64::MAX).claim(1 << 60).is_none());
}

#[test]
fn codewords_evict_only_those_of_idle_other_models() {
    let models = tempfile::tempdir().unwrap();
    let files = [("own", 9), ("idle", 2), ("busy", 0)]
        .map(|(model, hours)| codewords(models.path(), model, 0, hours));
    let exist = || files.each_ref().map(|file| file.exists());
    let budget = DiskBudget::for_model(&models.path().join("own")).with_limit(400);
    assert!(!budget.make_room_for_codewords(101));
    assert_eq!(exist(), [true; 3]);
    assert!(budget.make_room_for_codewords(100));
    assert_eq!(exist(), [true, false, true]);
    let _products = budget.claim(150).unwrap();
    assert!(!budget.make_room_for_codewords(100));
}

#[test]
fn a_model_that_exceeds_the_disk_budget_is_cached_in_part() {
    let (model, input) = encoder(6);
    let model = grouped::<Blake2s>(model, &[1, 2], TOY_SECURITY);
    let expected = proof::<Blake2s>(&model, &input);
    let cache = CodewordCache::new(&model.registered, model.dir.path()).unwrap();
    // Other tests have their models in the parent folder.
    let elsewhere = tempfile::tempdir().unwrap();
    let fitting = |bytes| {
        let budget = DiskBudget::new(elsewhere.path()).with_limit(bytes);
        cache.make_room(cache.missing_groups(), &budget)
    };
    assert_eq!(fitting(2 * cache.bytes()), [0, 1]);
    assert!(fitting(0).is_empty());
    let groups = fitting((cache.bytes() - 3) / 3 * 4);
    assert_eq!(groups, [0]);

    cache.fill_groups(&model.model, &groups).unwrap();
    assert_eq!(cache.missing_groups().collect::<Vec<_>>(), [1]);
    set_idle(&cache.path(0), 24);
    assert!(proof::<Blake2s>(&model, &input) == expected);
    let last_use = cache.path(0).metadata().unwrap().modified().unwrap();
    assert!(last_use > SystemTime::now() - Duration::from_secs(3600));
}
