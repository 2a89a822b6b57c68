//! Lists the fixed-point formats that a layer's attention scores may have.

use crate::import::DecoderSpec;
use obelysk_protocol::circuit::descriptor::SoftCap;

/// Fractional bits of a shifted score, which indexes the exponential table.
pub(super) const SCORE_FRACTION: i32 = 10;
/// Maximum number of score bits dropped before the exponential.
const MAX_SCORE_SHIFT: u8 = 12;

/// The format of a layer's scores.
#[derive(Clone, Copy)]
pub(super) struct ScoreFormat {
    /// Real value of one unit of the product of a query and a key.
    pub unit: f64,
    /// Number of bits dropped before the exponential, after any soft cap.
    pub shift: u8,
    pub cap: Option<SoftCap>,
}

impl ScoreFormat {
    /// Returns the possible formats, finest first.
    ///
    /// A soft cap would accept any unit. With a power of two, the table's integer slope is exact
    /// near zero, and the public decay reveals no more than a score shift does.
    pub(crate) fn candidates(config: &DecoderSpec) -> impl Iterator<Item = Self> {
        let shifts = || (1..=MAX_SCORE_SHIFT).rev();
        let unit_of = |shift: u8| 2f64.powi(-SCORE_FRACTION - i32::from(shift));
        shifts().filter_map(move |raw_shift| {
            let unit = unit_of(raw_shift);
            let Some(cap) = config.score_cap else {
                return Some(Self {
                    unit,
                    shift: raw_shift,
                    cap: None,
                });
            };
            let shift = shifts().find(|&shift| cap / unit_of(shift) <= SoftCap::MAX_CAP.into())?;
            let decay = libm::exp(-2.0 * f64::from(1 << SoftCap::STEP_LOG) * unit / cap);
            let cap = Some(SoftCap::new(
                (cap / unit_of(shift)).round() as u32,
                (decay * 2f64.powi(64)) as u64,
            ));
            (raw_shift <= shift).then_some(Self { unit, shift, cap })
        })
    }
}
