//! Bounds the work of native verifiers with a tokenizer of real size, by counting allocations. The
//! command, the SDK, the proxy and the C API all load tokenizers through this code.
//!
//! This is a program of its own with one test, because the count and the cache belong to the process.

use obelysk_response::texts::{Expected, check_with_files};
use obelysk_text::files::CoveredFiles;
use serde_json::json;
use std::alloc::{GlobalAlloc, Layout, System};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The size of Qwen's vocabulary.
const TOKENS: usize = 151_936;
const MAX_ALLOCATIONS_PER_TOKEN: usize = 20;
/// The limit for a call that finds its tokenizer, whatever the size of that is.
const MAX_CACHED_ALLOCATIONS: usize = 1_000;

static ALLOCATIONS: AtomicUsize = AtomicUsize::new(0);

struct CountingAllocator;

// SAFETY: both methods only pass their arguments on to the system's allocator.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.fetch_add(1, Ordering::Relaxed);
        // SAFETY: the caller's guarantees are those that `System` needs.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the block comes from `System`, with this layout.
        unsafe { System.dealloc(block, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

/// Returns a tokenizer of `size` tokens: the letters from `first` on, and the shortest runs of them.
fn tokenizer(first: char, size: usize) -> String {
    let letters: Vec<char> = (first..='z').collect();
    let mut tokens: Vec<String> = letters.iter().map(char::to_string).collect();
    let mut merges = Vec::new();
    for index in 0..size - letters.len() {
        let (start, end) = (
            &tokens[index / letters.len()],
            letters[index % letters.len()],
        );
        merges.push(format!("\"{start} {end}\""));
        tokens.push(format!("{start}{end}"));
    }
    let entries = tokens.iter().zip(0..);
    let entries: Vec<_> = entries
        .map(|(token, id)| format!("\"{token}\":{id}"))
        .collect();
    let (vocabulary, merges) = (entries.join(","), merges.join(","));
    format!(r#"{{"model":{{"type":"BPE","vocab":{{{vocabulary}}},"merges":[{merges}]}}}}"#)
}

/// Returns the text of token 0, and the number of allocations that checking it takes.
fn check(tokenizer: &str) -> (String, usize) {
    let digest = blake3::hash(tokenizer.as_bytes()).to_string();
    let manifest =
        json!({ "format": 2, "files": [{ "name": "tokenizer.json", "blake3": digest }] });
    let manifest = manifest.to_string();
    let given = BTreeMap::from([
        ("manifest.json", manifest.as_bytes()),
        ("tokenizer.json", tokenizer.as_bytes()),
    ]);
    let before = ALLOCATIONS.load(Ordering::Relaxed);
    let files = CoveredFiles::authenticate(blake3::hash(manifest.as_bytes()).into(), &given);
    let checked = check_with_files(&files.unwrap(), &[0], &[], &Expected::default(), &[], 0);
    let text = checked.unwrap().texts.remove(0).prompt.unwrap();
    (text, ALLOCATIONS.load(Ordering::Relaxed) - before)
}

#[test]
fn a_tokenizer_is_loaded_once_in_linear_work_and_never_stands_in_for_another() {
    let large = tokenizer('a', TOKENS);
    let (_, loading) = check(&large);
    let linear = TOKENS..MAX_ALLOCATIONS_PER_TOKEN * TOKENS;
    assert!(linear.contains(&loading), "{loading}");

    // A model that is in use stays cached while others come and go.
    let small = |first| tokenizer(first, MAX_CACHED_ALLOCATIONS);
    for first in 'b'..='f' {
        assert_eq!(check(&small(first)).0, first.to_string());
        let (text, allocations) = check(&large);
        assert_eq!(text, "a");
        assert!(allocations < MAX_CACHED_ALLOCATIONS, "{allocations}");
    }
    let is_cached = |first| check(&small(first)).1 < MAX_CACHED_ALLOCATIONS;
    assert_eq!(['f', 'e', 'd'].map(is_cached), [true, true, false]);
}
