//! Evaluates an affine function with extension-field coefficients on packs of base elements.

use super::extension::Coordinates;
use super::lockstep::{self, lockstep};
use super::wide::{PRODUCTS_PER_LANE, shrunk};
use super::{PackedM31, PackedQM31, Unit, shared};
use obelysk_protocol::field::{P, QM31};

/// The most terms that leave room to double the coefficients, which shortens the reduction.
const MAX_DOUBLED_TERMS: usize = 2;

/// The place of an input, and its coefficient in every lane.
type Term<U> = (usize, Coordinates<U>);

/// An affine function that is prepared for many evaluations.
pub(crate) struct AffineMap<U: Unit> {
    /// Zero and the constant term, in 64-bit lanes.
    constants: [Coordinates<U>; 2],
    terms: Vec<Term<U>>,
}

#[inline(always)]
fn broadcast<U: Unit>(v: QM31, shift: u32) -> Coordinates<U> {
    let v = v.to_m31_array();
    lockstep!(c => U::splat((v[c].0 % P) << shift))
}

impl<U: Unit> AffineMap<U> {
    /// Each term is the place of an input and its coefficient.
    #[inline(always)]
    pub(crate) fn new(constant: QM31, terms: &[(usize, QM31)]) -> Self {
        let shift = u32::from(terms.len() <= MAX_DOUBLED_TERMS);
        let constant = broadcast::<U>(constant, shift);
        let mut map = Self {
            constants: [[U::splat(0); 4], lockstep!(c => constant[c].low_words())],
            terms: Vec::with_capacity(terms.len()),
        };
        for &(place, coefficient) in terms {
            map.terms.push((place, broadcast(coefficient, shift)));
        }
        map
    }

    /// Writes the function's value, or that of its linear part.
    #[inline(always)]
    pub(crate) fn write(
        &self,
        inputs: &[PackedM31<U>],
        with_constant: bool,
        out: &mut PackedQM31<U>,
    ) {
        shared!(U => for k in 0..PackedM31::<U>::UNITS {
            let mut even = self.constants[usize::from(with_constant)];
            let mut odd = even;
            let mut terms = self.terms.as_slice();
            loop {
                for i in 0..PRODUCTS_PER_LANE {
                    let Some((place, weight)) = terms.get(i) else { break };
                    let v = inputs[*place].at(k);
                    for c in 0..4 {
                        even[c] = even[c].add_wide(v.products(weight[c]));
                        odd[c] = odd[c].add_wide(v.odd().products(weight[c]));
                    }
                }
                if terms.len() <= PRODUCTS_PER_LANE {
                    break;
                }
                terms = &terms[PRODUCTS_PER_LANE..];
                even = lockstep!(c => shrunk(even[c]));
                odd = lockstep!(c => shrunk(odd[c]));
            }
            out.set(k, if self.terms.len() <= MAX_DOUBLED_TERMS {
                lockstep::reduce_doubled(even, odd)
            } else {
                lockstep::reduce_wide(even, odd)
            });
        });
    }
}
