//! Compares the panel kernels of every supported instruction set with scalar dot products.

use super::*;
use crate::vector::dot;

/// Returns scrambled values of `bits` bits, among them many of the smallest, whose products
/// overflow.
fn values(count: usize, seed: usize, bits: usize) -> Vec<i16> {
    let value = |i: usize| match i % 7 {
        0 | 1 => i16::MIN,
        2 => i16::MAX,
        _ => (i.wrapping_mul(2_654_435_761) >> 7) as i16,
    };
    (seed..seed + count)
        .map(|i| value(i) >> (16 - bits))
        .collect()
}

#[test]
fn panel_products_equal_scalar_products() {
    for (row_count, vector_count, length) in [(1, 1, 2), (11, 16, 6), (8, 37, 64), (3, 49, 2100)] {
        let rows = values(row_count * length, 0, 16);
        let vectors = values(vector_count * length, 1001, 16);
        let panels = Panels::from_vectors(&vectors, length, length);
        let transposed: Vec<i16> = (0..vectors.len())
            .map(|i| vectors[i % vector_count * length + i / vector_count])
            .collect();
        assert!(Panels::from_columns(&transposed, vector_count).lines == panels.lines);
        for (row_stride, vector_stride) in [(vector_count + 2, 1), (1, row_count)] {
            let mut expected = vec![7i32; row_count * (vector_count + 2)];
            for (r, row) in rows.chunks(length).enumerate() {
                for (v, vector) in vectors.chunks(length).enumerate() {
                    expected[r * row_stride + v * vector_stride] = dot(row, vector).wrapping_add(7);
                }
            }
            for set in InstructionSet::supported() {
                let mut actual = vec![7; expected.len()];
                let mut out = Products {
                    values: &mut actual,
                    row_stride,
                    vector_stride,
                };
                set.add_products(&panels, rows.as_chunks().0, &mut out);
                assert_eq!(actual, expected, "{set:?}, {vector_count} vectors");
            }
        }
    }
}

#[test]
fn combinations_equal_scalar_products() {
    let length = 10;
    let rows = values(row_block::COMBINATIONS * length, 0, 16);
    let vectors = values(LANES * length, 1001, 16);
    let lines = Panels::from_vectors(&vectors, length, length).lines;
    let factors: Vec<_> = (0..length / 2)
        .map(|pair| std::array::from_fn(|r| rows[r * length..].as_chunks().0[pair]))
        .collect();
    let expected = std::array::from_fn(|r| {
        std::array::from_fn(|v| dot(&rows[r * length..][..length], &vectors[v * length..]))
    });
    for set in InstructionSet::supported() {
        assert_eq!(set.combinations(&lines, 1, &factors), expected, "{set:?}");
    }
}

#[test]
fn packed_panels_unpack_and_multiply_at_every_bit_width() {
    let length = 3 * 2 * BLOCK_LINES;
    let rows = values(2 * length, 5, 16);
    for bits in BIT_WIDTHS {
        let vectors = values(LANES * length, bits, bits);
        let panel = Panels::from_vectors(&vectors, length, length).lines;
        let mut lines = Vec::new();
        pack(&panel, bits, &mut lines);
        assert_eq!(lines.len(), 3 * bits);
        let streams = PackedLines::new(&[&panel[..1], &lines]);
        let packed = streams.panel(1, bits, 0..3);
        let expected: [[i32; LANES]; 2] = [0, length].map(|start| {
            std::array::from_fn(|v| dot(&rows[start..][..length], &vectors[v * length..]))
        });
        for set in InstructionSet::supported() {
            let mut own_lines = Vec::new();
            set.pack(&panel, bits, &mut own_lines);
            assert!(own_lines == lines, "{set:?}, {bits} bits");
            let mut unpacked = vec![Line::default(); panel.len()];
            set.unpack(packed, &mut unpacked);
            assert!(unpacked == panel, "{set:?}, {bits} bits");
            let pairs = rows.as_chunks().0;
            assert_eq!(set.packed_products(packed, pairs), expected);
            assert_eq!(set.packed_products(packed, pairs), [expected[0]]);
        }
    }
}
