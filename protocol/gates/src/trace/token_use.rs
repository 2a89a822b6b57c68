//! Finds where a circuit reads the token ids, by building it for several texts of one length.
//!
//! Only the embedding and the head read them: in entries of selections, and in thresholds. Each such
//! number depends on one token. The head of a sampled answer also has noise, which depends on a hash of
//! its prompt. A recorded verifier takes everything else from the circuit of a text
//! whose ids are all 0. It would check a false equation if anything else depended on them, so such a
//! circuit is refused.

use super::noise::NoiseRow;
use crate::GateError;
use crate::gate::philox;
use obelysk_protocol::circuit::descriptor::SECOND_TYPE_OFFSET;
use obelysk_protocol::circuit::segment::{Circuit, PublicColumn, log2_ceil};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// How the index of a selection's entry depends on a token.
#[derive(Clone, Copy, Debug)]
pub(super) enum EntryUse {
    /// It is `low + 2^shift · id`, where `low < 2^shift`.
    Id { shift: usize, low: u32 },
    /// It is `first` plus the token's type, which is 0 or 1.
    Type { first: u32 },
}

/// By public column and row: the index of a sampled answer's prompt, and the rest of the row's noise.
type NoiseUse = BTreeMap<(usize, usize), (usize, NoiseRow)>;

/// The numbers of a circuit that depend on a token, each with that token's position.
#[derive(Debug, Default)]
pub(super) struct TokenUse {
    /// By selection and entry.
    pub entries: BTreeMap<(usize, usize), (usize, EntryUse)>,
    /// By public column and row: the threshold is the id minus `first`, clamped to the column's channels.
    /// The values are the token's position and `first`.
    pub thresholds: BTreeMap<(usize, usize), (usize, u32)>,
    pub noise: NoiseUse,
}

/// A number of a circuit that may depend on a token.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Site {
    Entry { selection: usize, entry: usize },
    Threshold { column: usize, row: usize },
}

/// A circuit, apart from the numbers that may depend on a token.
struct Probed {
    /// The circuit, in which those numbers are 0.
    rest: Circuit,
    numbers: BTreeMap<Site, u32>,
    /// The rows of noise, by public column and row. `rest` has none.
    noise: BTreeMap<(usize, usize), NoiseRow>,
    /// The hash of the prompt in each of those rows.
    prompt_hashes: Vec<[u32; 2]>,
}

impl From<Circuit> for Probed {
    fn from(mut rest: Circuit) -> Self {
        let mut numbers = BTreeMap::new();
        for (selection, own) in rest.selections.iter_mut().enumerate() {
            for (entry, (_, k)) in own.entries.iter_mut().enumerate() {
                numbers.insert(Site::Entry { selection, entry }, std::mem::take(k));
            }
        }
        let mut noise = BTreeMap::new();
        let mut prompt_hashes = Vec::new();
        for (column, own) in rest.public.iter_mut().enumerate() {
            if let PublicColumn::Noise(block) = own {
                let (first, count) = (block.first, block.count);
                for (row, own) in Arc::make_mut(&mut block.rows).iter_mut().enumerate() {
                    // The offsets of listed tokens have no scale, and stay in the circuit.
                    if let Some(own) = own.take_if(|own| own.parameters()[0] > 0) {
                        let [scale, low, high, position, hash @ ..] = own.parameters();
                        let key = [low, high];
                        let own = NoiseRow {
                            scale,
                            key,
                            position,
                            first,
                            count,
                        };
                        noise.insert((column, row), own);
                        prompt_hashes.push(hash);
                    }
                }
            }
            if let PublicColumn::Below { thresholds, .. } = own {
                for (row, value) in Arc::make_mut(thresholds).iter_mut().enumerate() {
                    numbers.insert(Site::Threshold { column, row }, std::mem::take(value));
                }
            }
        }
        Self {
            rest,
            numbers,
            noise,
            prompt_hashes,
        }
    }
}

/// Builds one span's circuit for texts of one length.
pub(super) struct Prober<'a> {
    /// Builds the circuit for these ids.
    pub build: &'a dyn Fn(Vec<u32>) -> Result<Circuit, GateError>,
    /// The number of ids.
    pub length: usize,
    /// The size of the vocabulary, at least 2.
    pub vocab: u32,
    /// Whether a token may have the second type.
    pub has_types: bool,
    /// The positions of each sampled answer's prompt.
    pub sampled_prompts: &'a [Range<usize>],
}

const UNKNOWN_USE: GateError =
    GateError::Unsupported("this model's circuits read the token ids in an unknown way");

impl Prober<'_> {
    pub(crate) fn token_use(&self) -> Result<TokenUse, GateError> {
        let blank = Probed::from((self.build)(vec![0; self.length])?);
        let circuit = &blank.rest;
        let last_id = self.vocab - 1;
        let mut found = TokenUse {
            noise: self.noise(&blank)?,
            ..TokenUse::default()
        };
        let mut thresholds = BTreeMap::new();
        for (site, (token, value)) in self.dependent_sites(&blank, last_id)? {
            match site {
                Site::Threshold { .. } => drop(thresholds.insert(site, token)),
                Site::Entry { selection, entry } => {
                    let low = blank.numbers[&site];
                    let room = circuit.selections[selection].vars;
                    let fits = |&shift: &usize| {
                        shift + log2_ceil(self.vocab as usize) <= room
                            && u64::from(low) >> shift == 0
                            && u64::from(value) == u64::from(low) + (u64::from(last_id) << shift)
                    };
                    let shift = (0..32).find(fits).ok_or(UNKNOWN_USE)?;
                    let entry_use = EntryUse::Id { shift, low };
                    found.entries.insert((selection, entry), (token, entry_use));
                }
            }
        }
        if self.has_types {
            for (site, (token, value)) in self.dependent_sites(&blank, SECOND_TYPE_OFFSET)? {
                let first = blank.numbers[&site];
                let Site::Entry { selection, entry } = site else {
                    return Err(UNKNOWN_USE);
                };
                let entry_use = (token, EntryUse::Type { first });
                let earlier = found.entries.insert((selection, entry), entry_use);
                if earlier.is_some() || value != first + 1 {
                    return Err(UNKNOWN_USE);
                }
            }
        }
        // A column of thresholds covers one aligned block of the vocabulary. With the second id of that
        // block its thresholds are 1, and with that of an earlier block still 0.
        let channels = circuit.public.iter().find_map(|column| match column {
            PublicColumn::Below { log_channels, .. } => Some(1 << log_channels),
            _ => None,
        });
        let mut firsts = (0..last_id).step_by(channels.unwrap_or(1));
        while !thresholds.is_empty() {
            let first = firsts.next().ok_or(UNKNOWN_USE)?;
            let probed = self.probe(&blank, vec![first + 1; self.length])?.numbers;
            for (site, token) in thresholds.extract_if(.., |site, _| probed[site] > 0) {
                let Site::Threshold { column, row } = site else {
                    return Err(UNKNOWN_USE);
                };
                let has_channels = matches!(circuit.public[column],
                    PublicColumn::Below { log_channels, .. } if Some(1 << log_channels) == channels);
                if !has_channels || blank.numbers[&site] != 0 || probed[&site] != 1 {
                    return Err(UNKNOWN_USE);
                }
                found.thresholds.insert((column, row), (token, first));
            }
        }
        Ok(found)
    }

    /// Returns the circuit for these ids, whose rest must be that of `blank`.
    fn probe(&self, blank: &Probed, ids: Vec<u32>) -> Result<Probed, GateError> {
        let probed = Probed::from((self.build)(ids)?);
        let is_same = probed.rest == blank.rest && probed.noise == blank.noise;
        is_same.then_some(probed).ok_or(UNKNOWN_USE)
    }

    /// Finds the prompt of each row of noise. The row must have that prompt's hash, and change with no other token.
    fn noise(&self, blank: &Probed) -> Result<NoiseUse, GateError> {
        let mut found = BTreeMap::new();
        if blank.noise.is_empty() {
            return Ok(found);
        }
        let mut other_ids = vec![self.vocab - 1; self.length];
        for prompt in self.sampled_prompts.iter().cloned() {
            other_ids[prompt].fill(0);
        }
        if self.probe(blank, other_ids)?.prompt_hashes != blank.prompt_hashes {
            return Err(UNKNOWN_USE);
        }
        for (index, prompt) in self.sampled_prompts.iter().enumerate() {
            let mut ids = vec![0; self.length];
            for (id, offset) in ids[prompt.clone()].iter_mut().zip(0..) {
                *id = self.vocab - 1 - offset % self.vocab;
            }
            let expected = ids[prompt.clone()].iter().fold([0; 2], |hash, &id| {
                let [a, b, ..] = philox([id, 0, 0, 0], hash, |_| ());
                [a, b]
            });
            let hashes = self.probe(blank, ids)?.prompt_hashes;
            let rows = blank.noise.iter().zip(&blank.prompt_hashes).zip(hashes);
            for (((&site, &row), _), hash) in rows.filter(|((_, before), hash)| hash != *before) {
                if hash != expected || found.insert(site, (index, row)).is_some() {
                    return Err(UNKNOWN_USE);
                }
            }
        }
        (found.len() == blank.noise.len())
            .then_some(found)
            .ok_or(UNKNOWN_USE)
    }

    /// Returns each site that changes when a token becomes `id`, with the token's position and the site's
    /// new value. Each bit of a position divides the tokens in two. A site that reads one token changes
    /// with exactly one half, as it does with all tokens.
    fn dependent_sites(
        &self,
        blank: &Probed,
        id: u32,
    ) -> Result<BTreeMap<Site, (usize, u32)>, GateError> {
        let changes = |is_changed: &dyn Fn(usize) -> bool| {
            let ids = (0..self.length).map(|position| u32::from(is_changed(position)) * id);
            let mut numbers = self.probe(blank, ids.collect())?.numbers;
            numbers.retain(|site, value| *value != blank.numbers[site]);
            Ok::<_, GateError>(numbers)
        };
        let all = changes(&|_| true)?;
        let mut sites = BTreeMap::from_iter(all.iter().map(|(&site, &value)| (site, (0, value))));
        // One probe is enough for a layer, which reads no token.
        if sites.is_empty() {
            return Ok(sites);
        }
        for bit in 0..log2_ceil(self.length) {
            let mut halves = changes(&|position| position >> bit & 1 == 0)?;
            for (site, value) in changes(&|position| position >> bit & 1 == 1)? {
                let (position, _) = sites.get_mut(&site).ok_or(UNKNOWN_USE)?;
                *position |= 1 << bit;
                if halves.insert(site, value).is_some() || *position >= self.length {
                    return Err(UNKNOWN_USE);
                }
            }
            if halves != all {
                return Err(UNKNOWN_USE);
            }
        }
        Ok(sites)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_protocol::circuit::sampling::{LogitNoise, Sampling};
    use obelysk_protocol::circuit::segment::Selection;

    /// Probes a circuit of one selection, whose entries and number of tokens follow from three ids.
    fn probe(entry: fn(&[u32]) -> u32, tokens: fn(&[u32]) -> u32) -> Result<TokenUse, GateError> {
        let build = |ids: Vec<u32>| {
            let entries = vec![(0, entry(&ids))];
            Ok(Circuit {
                tokens: tokens(&ids) as usize,
                selections: vec![Selection { entries, vars: 8 }],
                ..Circuit::default()
            })
        };
        let prober = Prober {
            build: &build,
            length: 3,
            vocab: 10,
            has_types: false,
            sampled_prompts: &[],
        };
        prober.token_use()
    }

    #[test]
    fn any_other_dependence_on_the_ids_is_refused() {
        let found = probe(|ids| 3 + 4 * ids[2], |_| 3).unwrap().entries[&(0, 0)];
        assert!(matches!(found, (2, EntryUse::Id { shift: 2, low: 3 })));
        assert!(probe(|_| 5, |ids| ids[1]).is_err());
        assert!(probe(|ids| 3 * ids[2], |_| 3).is_err());
        assert!(probe(|ids| 4 + 4 * ids[2], |_| 3).is_err());
        assert!(probe(|ids| ids[0] + ids[1], |_| 3).is_err());
        assert!(probe(|ids| ids[0].max(ids[2]), |_| 3).is_err());
        assert!(probe(|ids| ids[1].min(ids[2]), |_| 3).is_err());
    }

    #[test]
    fn noise_may_depend_only_on_its_prompt() {
        let probe = |hashed: fn(&[u32]) -> [u32; 2]| {
            let build = |ids: Vec<u32>| {
                let sampling = Sampling {
                    temperature: 1000,
                    seed: 7,
                };
                let rows = vec![sampling.for_prompt(&hashed(&ids)).noise(8, 2)].into();
                Ok(Circuit {
                    public: vec![PublicColumn::Noise(LogitNoise {
                        rows,
                        first: 0,
                        count: 10,
                        log_channels: 4,
                    })],
                    ..Circuit::default()
                })
            };
            let prompt = 0..2;
            let prober = Prober {
                build: &build,
                length: 3,
                vocab: 10,
                has_types: false,
                sampled_prompts: &[prompt],
            };
            prober.noise(&Probed::from(build(vec![0; 3]).unwrap()))
        };
        assert_eq!(probe(|ids| [ids[0], ids[1]]).unwrap().len(), 1);
        assert!(probe(|ids| [ids[0], ids[1] + ids[2]]).is_err());
    }
}
