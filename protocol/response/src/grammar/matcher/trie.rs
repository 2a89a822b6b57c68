//! Arranges a vocabulary by its tokens' bytes, so that one refused byte rules out many tokens.

use super::automaton::{Automaton, DEAD, StateId};
use crate::grammar::Result;
use crate::grammar::text::is_ordinary;
use std::sync::Arc;

/// The most characters of a token that the shortcut for strings covers. It keeps a mask for each
/// length.
const MAX_ORDINARY_LENGTH: usize = 128;

/// A node, in depth-first order.
struct Node {
    byte: u8,
    /// The number of bytes before this one.
    depth: u32,
    /// The index after the node's descendants.
    end: u32,
    /// A token that ends here, or else the size of the vocabulary.
    token: u32,
}

#[derive(Default)]
struct Trie {
    nodes: Vec<Node>,
    depth: usize,
}

impl Trie {
    /// Builds the trie of tokens whose bytes are distinct and ascend.
    fn new(tokens: &[Vec<u8>], ids: &[u32]) -> Self {
        let mut trie = Self::default();
        let mut path: Vec<usize> = Vec::new();
        let mut previous: &[u8] = &[];
        for &id in ids {
            let bytes = &tokens[id as usize];
            path.truncate(
                previous
                    .iter()
                    .zip(bytes)
                    .take_while(|x| x.0 == x.1)
                    .count(),
            );
            for &byte in &bytes[path.len()..] {
                trie.nodes.push(Node {
                    byte,
                    depth: path.len() as u32,
                    end: 0,
                    token: tokens.len() as u32,
                });
                path.push(trie.nodes.len() - 1);
            }
            let end = trie.nodes.len();
            trie.nodes[end - 1].token = id;
            for &index in &path {
                trie.nodes[index].end = end as u32;
            }
            trie.depth = trie.depth.max(bytes.len());
            previous = bytes;
        }
        trie
    }

    /// Sets the bit of each token that the automaton can read.
    fn walk(&self, automaton: &mut Automaton, start: StateId, words: &mut [u32]) -> Result<()> {
        let mut states = vec![start; self.depth + 1];
        let mut index = 0;
        while let Some(node) = self.nodes.get(index) {
            let state = automaton.next(states[node.depth as usize], node.byte)?;
            if state == DEAD {
                index = node.end as usize;
                continue;
            }
            states[node.depth as usize + 1] = state;
            words[node.token as usize / 32] |= 1 << (node.token % 32);
            index += 1;
        }
        Ok(())
    }
}

/// The tokens of a model, which any number of cursors can share.
pub struct TokenTrie {
    /// End tokens have no bytes here.
    tokens: Vec<Vec<u8>>,
    end_tokens: Vec<u32>,
    all: Trie,
    /// Entry `n` is the mask of the tokens that are up to `n` ordinary characters.
    ordinary: Vec<Vec<u32>>,
    /// The few tokens that are in none of those masks.
    unusual: Trie,
    /// Each token that the tries lack, after the one with the same bytes that they have.
    twins: Vec<[u32; 2]>,
}

impl std::fmt::Debug for TokenTrie {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("TokenTrie").finish_non_exhaustive()
    }
}

impl TokenTrie {
    /// Takes the bytes of each token. A token without bytes is allowed only where the grammar
    /// names it. An end token is allowed there and after a whole reply, and its bytes are ignored.
    #[must_use]
    pub fn new(tokens: &[Vec<u8>], end_tokens: &[u32]) -> Arc<Self> {
        let mut tokens = tokens.to_vec();
        let mut end_tokens = end_tokens.to_vec();
        end_tokens.retain(|&id| tokens.get_mut(id as usize).map(Vec::clear).is_some());
        let bytes = |id: u32| &tokens[id as usize];
        let mut ids: Vec<u32> = (0..tokens.len() as u32).collect();
        ids.retain(|&id| !bytes(id).is_empty());
        ids.sort_by_key(|&id| bytes(id));
        let mut twins = Vec::new();
        ids.dedup_by(|later, first| {
            let is_twin = bytes(*later) == bytes(*first);
            twins.extend(is_twin.then_some([*first, *later]));
            is_twin
        });
        let mut by_length = vec![Vec::new()];
        let mut unusual = Vec::new();
        for &id in &ids {
            let text = str::from_utf8(bytes(id)).ok();
            let text = text.filter(|text| text.chars().all(is_ordinary));
            match text.map(|text| text.chars().count()) {
                Some(length @ ..=MAX_ORDINARY_LENGTH) => {
                    by_length.resize(by_length.len().max(length + 1), Vec::new());
                    by_length[length].push(id);
                }
                _ => unusual.push(id),
            }
        }
        // One more bit takes the marks of the nodes at which no token ends.
        let mut words = vec![0; tokens.len() / 32 + 1];
        let ordinary = by_length.iter().map(|ids| {
            for id in ids {
                words[*id as usize / 32] |= 1 << (id % 32);
            }
            words.clone()
        });
        Arc::new(Self {
            ordinary: ordinary.collect(),
            all: Trie::new(&tokens, &ids),
            unusual: Trie::new(&tokens, &unusual),
            tokens,
            end_tokens,
            twins,
        })
    }

    pub(super) fn size(&self) -> u32 {
        self.tokens.len() as u32
    }

    pub(super) fn bytes(&self, id: u32) -> &[u8] {
        self.tokens.get(id as usize).map_or(&[], Vec::as_slice)
    }

    pub(super) fn end_tokens(&self) -> &[u32] {
        &self.end_tokens
    }

    /// Returns the words of the mask of all tokens whose bytes the automaton can read.
    pub(super) fn allowed(&self, automaton: &mut Automaton, state: StateId) -> Result<Vec<u32>> {
        let longest = self.ordinary.len() - 1;
        let (length, trie) = match automaton.ordinary_room(state, longest as u32) {
            Some(room) => (room as usize, &self.unusual),
            None => (0, &self.all),
        };
        let mut words = self.ordinary[length].clone();
        trie.walk(automaton, state, &mut words)?;
        words[self.tokens.len() / 32] &= !(1 << (self.tokens.len() % 32));
        for &[first, twin] in &self.twins {
            words[twin as usize / 32] |=
                (words[first as usize / 32] >> (first % 32) & 1) << (twin % 32);
        }
        Ok(words)
    }
}
