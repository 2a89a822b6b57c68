//! Gaussian elimination over M31.

use obelysk_protocol::field::M31;

/// A linear map, by the images of its unit vectors, brought into echelon form.
pub struct Map {
    inputs: usize,
    /// A coordinate, and an image that is 1 there and 0 at all such coordinates before; behind it, what it is the image of.
    basis: Vec<(usize, Vec<M31>)>,
}

impl Map {
    pub fn new(images: &[Vec<M31>]) -> Self {
        let mut map = Self { inputs: images.len(), basis: Vec::new() };
        for (i, image) in images.iter().enumerate() {
            let mut both = map.reduced(image);
            both[image.len() + i] += M31::from(1u32);
            if let Some(pivot) = both[..image.len()].iter().position(|cell| cell.0 != 0) {
                let factor = both[pivot].inverse();
                map.basis.push((pivot, both.into_iter().map(|cell| cell * factor).collect()));
            }
        }
        map
    }

    pub fn rank(&self) -> usize {
        self.basis.len()
    }

    /// What is mapped to `image`, if anything is.
    pub fn preimage(&self, image: &[M31]) -> Option<Vec<M31>> {
        let both = self.reduced(image);
        let (left, negated) = both.split_at(image.len());
        left.iter().all(|cell| cell.0 == 0).then(|| negated.iter().map(|&cell| -cell).collect())
    }

    fn reduced(&self, image: &[M31]) -> Vec<M31> {
        let mut both = [image, &vec![M31::default(); self.inputs]].concat();
        for (pivot, vector) in &self.basis {
            let factor = both[*pivot];
            both.iter_mut().zip(vector).for_each(|(cell, &other)| *cell -= factor * other);
        }
        both
    }
}
