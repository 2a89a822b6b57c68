//! Implements the kernels on panels for each instruction set.
//!
//! Each instruction set's module defines a few operations on a whole line, and `kernels!` builds
//! the same loops from them. The loops use no closures, because those are not always inlined into
//! functions with target features.

use super::row_block::COMBINATIONS;
use super::{BLOCK_LINES, LANES, Line, PackedPanel, Panels, Products, STREAMS};
use crate::vector::prefetch_line;
#[cfg(target_arch = "x86_64")]
use std::arch::x86_64::__m512i;

/// Two consecutive values of a row.
type Pair = [i16; 2];

/// Lines of a panel per pass. Two panels and a task's rows then stay in the L2 cache.
const LINES_PER_PASS: usize = 1024;
/// Distance at which each stream of packed lines is prefetched. It reaches into the next panel.
const PREFETCH_LINES: usize = 8;

/// An instruction set that this CPU supports.
#[derive(Clone, Copy, Debug)]
pub(super) struct InstructionSet(Kind);

#[derive(Clone, Copy, Debug)]
enum Kind {
    #[cfg(target_arch = "x86_64")]
    Avx512Vnni,
    #[cfg(target_arch = "x86_64")]
    Avx512,
    #[cfg(target_arch = "x86_64")]
    Avx2,
    #[cfg(target_arch = "aarch64")]
    Neon,
    Portable,
}

/// Calls a kernel of an [`InstructionSet`].
macro_rules! dispatch {
    ($set:expr, $kernel:ident($($argument:expr),*)) => {
        // SAFETY: only `InstructionSet::supported` creates instruction sets, after detecting them.
        match $set.0 {
            #[cfg(target_arch = "x86_64")]
            Kind::Avx512Vnni => unsafe { avx512_vnni::$kernel($($argument),*) },
            #[cfg(target_arch = "x86_64")]
            Kind::Avx512 => unsafe { avx512::$kernel($($argument),*) },
            #[cfg(target_arch = "x86_64")]
            Kind::Avx2 => unsafe { avx2::$kernel($($argument),*) },
            #[cfg(target_arch = "aarch64")]
            Kind::Neon => unsafe { neon::$kernel($($argument),*) },
            Kind::Portable => portable::$kernel($($argument),*),
        }
    };
}

impl InstructionSet {
    /// Returns the instruction sets of this CPU, fastest first.
    #[inline]
    pub(super) fn supported() -> impl Iterator<Item = Self> {
        [
            #[cfg(target_arch = "x86_64")]
            (is_x86_feature_detected!("avx512bw") && is_x86_feature_detected!("avx512vnni"))
                .then_some(Kind::Avx512Vnni),
            #[cfg(target_arch = "x86_64")]
            is_x86_feature_detected!("avx512bw").then_some(Kind::Avx512),
            #[cfg(target_arch = "x86_64")]
            is_x86_feature_detected!("avx2").then_some(Kind::Avx2),
            // Every aarch64 CPU that this code is compiled for has NEON.
            #[cfg(target_arch = "aarch64")]
            Some(Kind::Neon),
            Some(Kind::Portable),
        ]
        .into_iter()
        .flatten()
        .map(Self)
    }

    pub(super) fn best() -> Self {
        static BEST: std::sync::OnceLock<InstructionSet> = std::sync::OnceLock::new();
        *BEST.get_or_init(|| Self::supported().next().unwrap_or(Self(Kind::Portable)))
    }

    pub(super) fn add_products(self, panels: &Panels, rows: &[Pair], out: &mut Products<'_>) {
        dispatch!(self, add_products(panels, rows, out));
    }

    pub(super) fn combinations(
        self,
        lines: &[Line],
        stride: usize,
        factors: &[[Pair; COMBINATIONS]],
    ) -> [[i32; LANES]; COMBINATIONS] {
        dispatch!(self, combinations(lines, stride, factors))
    }

    pub(super) fn pack(self, panel: &[Line], bits: usize, out: &mut Vec<Line>) {
        dispatch!(self, pack(panel, bits, out));
    }

    pub(super) fn unpack(self, panel: PackedPanel<'_>, out: &mut [Line]) {
        dispatch!(self, unpack(panel, out));
    }

    pub(super) fn packed_products<const C: usize>(
        self,
        panel: PackedPanel<'_>,
        rows: &[Pair],
    ) -> [[i32; LANES]; C] {
        dispatch!(self, packed_products(panel, rows))
    }
}

/// The position of a tile, which is the part of a product whose sums stay in registers.
#[derive(Clone, Copy)]
struct Tile {
    row: usize,
    panel: usize,
    line: usize,
}

/// Adds the sums of one row and one panel to `out`.
#[inline(always)]
fn add_sums(
    out: &mut Products<'_>,
    row: usize,
    vectors: std::ops::Range<usize>,
    sums: [i32; LANES],
) {
    let values = &mut out.values[row * out.row_stride + vectors.start * out.vector_stride..];
    if out.vector_stride == 1 && vectors.len() >= LANES {
        // Adding to a copy lets the compiler use whole registers.
        let mut totals = sums;
        for (total, value) in totals.iter_mut().zip(&values[..LANES]) {
            *total = total.wrapping_add(*value);
        }
        values[..LANES].copy_from_slice(&totals);
    } else {
        for (lane, sum) in sums[..vectors.len().min(LANES)].iter().enumerate() {
            let value = &mut values[lane * out.vector_stride];
            *value = value.wrapping_add(*sum);
        }
    }
}

/// Repeats `$body` for every line of a block, so that all shifts are constants.
macro_rules! for_each_line {
    ($index:ident, $body:block) => {
        for_each_line!($index, $body, 0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15)
    };
    ($index:ident, $body:block, $($value:literal)*) => {{
        $({
            let $index: usize = $value;
            $body
        })*
    }};
}

/// Evaluates `$call` with the constant `$name` set to `$bits`, one of [`super::BIT_WIDTHS`].
macro_rules! with_bit_width {
    ($bits:expr, $name:ident, $call:expr) => {
        with_bit_width!($bits, $name, $call, 9 10 11 12 13 14)
    };
    ($bits:expr, $name:ident, $call:expr, $($value:literal)*) => {
        match $bits {
            $($value => {
                const $name: usize = $value;
                $call
            })*
            _ => {
                const $name: usize = 16;
                $call
            }
        }
    };
}

/// Defines the kernels from the operations of the calling module. A tile has up to `$rows` rows and
/// `$panels` panels, as many as the registers hold.
macro_rules! kernels {
    ($(#[$features:meta])? rows: $rows:literal, panels: $panels:literal) => {
        $(#[$features])?
        pub(crate) fn add_products(panels: &Panels, rows: &[Pair], out: &mut Products<'_>) {
            let panel_count = panels.vectors.div_ceil(LANES);
            for line in (0..panels.lines_per_panel).step_by(LINES_PER_PASS) {
                let mut tile = Tile { row: 0, panel: 0, line };
                while tile.panel < panel_count {
                    tile.panel += if panel_count - tile.panel >= $panels {
                        add_all_rows::<$panels>(panels, rows, tile, out)
                    } else {
                        add_all_rows::<1>(panels, rows, tile, out)
                    };
                }
            }
        }

        /// Multiplies `P` panels by all rows, and returns `P`.
        $(#[$features])?
        fn add_all_rows<const P: usize>(
            panels: &Panels,
            rows: &[Pair],
            mut tile: Tile,
            out: &mut Products<'_>,
        ) -> usize {
            let row_count = rows.len() / panels.lines_per_panel;
            while tile.row < row_count {
                tile.row += match row_count - tile.row {
                    $rows.. => add_tile::<$rows, P>(panels, rows, tile, out),
                    1 => add_tile::<1, P>(panels, rows, tile, out),
                    _ => add_tile::<2, P>(panels, rows, tile, out),
                };
            }
            P
        }

        /// Multiplies `P` panels by `R` rows, and returns `R`.
        #[inline(never)]
        $(#[$features])?
        fn add_tile<const R: usize, const P: usize>(
            panels: &Panels,
            rows: &[Pair],
            tile: Tile,
            out: &mut Products<'_>,
        ) -> usize {
            let stride = panels.lines_per_panel;
            let count = LINES_PER_PASS.min(stride - tile.line);
            let rows = &rows[tile.row * stride + tile.line..][..(R - 1) * stride + count];
            let lines = &panels.lines[tile.panel * stride + tile.line..][..(P - 1) * stride + count];
            let mut sums = [[zero(); P]; R];
            for at in 0..count {
                for r in 0..R {
                    // SAFETY: `rows` was cut to `(R - 1) * stride + count` pairs above.
                    let pair = splat(unsafe { rows.get_unchecked(r * stride + at) });
                    for p in 0..P {
                        // SAFETY: `lines` was cut to `(P - 1) * stride + count` lines above.
                        let line = load(unsafe { lines.get_unchecked(p * stride + at) });
                        sums[r][p] = multiply_add(sums[r][p], line, pair);
                    }
                }
            }
            // Copy the sums out first. Indexed by the loop below, they would not stay in registers.
            let mut totals = [[[0; LANES]; P]; R];
            for r in 0..R {
                for p in 0..P {
                    totals[r][p] = lane_sums(sums[r][p]);
                }
            }
            for (r, totals) in totals.iter().enumerate() {
                for (p, totals) in totals.iter().enumerate() {
                    add_sums(out, tile.row + r, (tile.panel + p) * LANES..panels.vectors, *totals);
                }
            }
            R
        }

        /// Multiplies a panel whose lines are `stride` apart by rows that are stored pair by pair.
        $(#[$features])?
        pub fn combinations(
            lines: &[Line],
            stride: usize,
            factors: &[[Pair; COMBINATIONS]],
        ) -> [[i32; LANES]; COMBINATIONS] {
            const PASSES: usize = COMBINATIONS.div_ceil($rows * $panels);
            const R: usize = COMBINATIONS / PASSES;
            let mut totals = [[0; LANES]; PASSES * R];
            for pass in 0..PASSES {
                let mut sums = [zero(); R];
                for (at, factors) in factors.iter().enumerate() {
                    let line = load(&lines[at * stride]);
                    for r in 0..R {
                        sums[r] = multiply_add(sums[r], line, splat(&factors[pass * R + r]));
                    }
                }
                for r in 0..R {
                    totals[pass * R + r] = lane_sums(sums[r]);
                }
            }
            totals
        }

        $(#[$features])?
        pub fn pack(panel: &[Line], bits: usize, out: &mut Vec<Line>) {
            for block in panel.as_chunks::<BLOCK_LINES>().0 {
                let mut words = [Line::default(); BLOCK_LINES];
                for (index, line) in block.iter().enumerate() {
                    let word = index * bits / 16;
                    let offset = index * bits % 16;
                    // Clear the copies of the sign above the value.
                    let value = shift_right(shift_left(load(line), 16 - bits), 16 - bits);
                    words[word] = store(or(load(&words[word]), shift_left(value, offset)));
                    if offset + bits > 16 {
                        words[word + 1] = store(shift_right(value, 16 - offset));
                    }
                }
                out.extend_from_slice(&words[..bits]);
            }
        }

        /// Returns line `index` of a bit-packed block, and prefetches a line of a later block.
        #[inline]
        $(#[$features])?
        fn extract<const BITS: usize>(block: &[&[Line]; STREAMS], index: usize) -> Values {
            if index < BITS {
                let stream = block[index % STREAMS].as_ptr();
                prefetch_line(stream.wrapping_add(PREFETCH_LINES + index / STREAMS));
            }
            let word = index * BITS / 16;
            let end = index * BITS % 16 + BITS;
            let first = load(&block[word % STREAMS][word / STREAMS]);
            // Move the value to the top of a word, from where an arithmetic shift extends its sign.
            let top = if end <= 16 {
                shift_left(first, 16 - end)
            } else {
                let second = load(&block[(word + 1) % STREAMS][(word + 1) / STREAMS]);
                or(shift_right(first, end - 16), shift_left(second, 32 - end))
            };
            shift_right_signed(top, 16 - BITS)
        }

        $(#[$features])?
        pub fn unpack(panel: PackedPanel<'_>, out: &mut [Line]) {
            with_bit_width!(panel.bits, BITS, unpack_blocks::<BITS>(panel, out))
        }

        $(#[$features])?
        fn unpack_blocks<const BITS: usize>(mut panel: PackedPanel<'_>, out: &mut [Line]) {
            let out = out.as_chunks_mut::<BLOCK_LINES>().0;
            for out in &mut out[..panel.blocks] {
                let block = &panel.take_block::<BITS>();
                for_each_line!(index, {
                    out[index] = store(extract::<BITS>(block, index));
                });
            }
        }

        $(#[$features])?
        pub(crate) fn packed_products<const C: usize>(
            panel: PackedPanel<'_>,
            rows: &[Pair],
        ) -> [[i32; LANES]; C] {
            with_bit_width!(panel.bits, BITS, block_products::<BITS, C>(panel, rows))
        }

        $(#[$features])?
        fn block_products<const BITS: usize, const C: usize>(
            mut panel: PackedPanel<'_>,
            rows: &[Pair],
        ) -> [[i32; LANES]; C] {
            let rows = rows.as_chunks::<BLOCK_LINES>().0;
            // Two sums per row, so that an addition need not wait for the previous one.
            let mut sums = [[zero(); 2]; C];
            for at in 0..panel.blocks {
                let block = &panel.take_block::<BITS>();
                for_each_line!(index, {
                    let line = extract::<BITS>(block, index);
                    for c in 0..C {
                        let pair = splat(&rows[c * panel.blocks + at][index]);
                        sums[c][index % 2] = multiply_add(sums[c][index % 2], line, pair);
                    }
                });
            }
            let mut totals = [[0; LANES]; C];
            for (totals, [even, odd]) in totals.iter_mut().zip(sums) {
                *totals = lane_sums(even);
                for (total, odd) in totals.iter_mut().zip(&lane_sums(odd)) {
                    *total = total.wrapping_add(*odd);
                }
            }
            totals
        }
    };
}

/// Defines `load` and `store` for the calling module's `Values`.
macro_rules! conversions {
    () => {
        #[inline(always)]
        fn load(line: &Line) -> Values {
            // SAFETY: both types have 64 bytes, and any bit pattern is valid.
            unsafe { std::mem::transmute::<Line, Values>(*line) }
        }

        #[inline(always)]
        fn store(values: Values) -> Line {
            // SAFETY: both types have 64 bytes, and any bit pattern is valid.
            unsafe { std::mem::transmute::<Values, Line>(values) }
        }
    };
}

/// Defines a module for an x86-64 instruction set in which a line takes the registers `$part`.
#[cfg(target_arch = "x86_64")]
macro_rules! x86 {
    (
        $name:ident, $features:literal, $register:ty, [$($part:literal),*],
        rows: $rows:literal, panels: $panels:literal,
        $splat:ident, $left:ident, $right:ident, $signed:ident, $or:ident, $multiply_add:ident
    ) => {
        mod $name {
            use super::*;
            use std::arch::x86_64::*;

            type Values = [$register; size_of::<Line>() / size_of::<$register>()];

            conversions!();
            kernels!(#[target_feature(enable = $features)] rows: $rows, panels: $panels);

            #[inline(always)]
            fn zero() -> Values {
                load(&Line([0; 2 * LANES]))
            }

            #[inline(always)]
            fn lane_sums(sums: Values) -> [i32; LANES] {
                // SAFETY: both types have 64 bytes, and any bit pattern is valid.
                unsafe { std::mem::transmute::<Values, [i32; LANES]>(sums) }
            }

            #[inline]
            #[target_feature(enable = $features)]
            fn splat(pair: &Pair) -> $register {
                // SAFETY: both types have 4 bytes, and any bit pattern is valid.
                $splat(unsafe { std::mem::transmute::<Pair, i32>(*pair) })
            }

            #[inline]
            #[target_feature(enable = $features)]
            fn multiply_add(sums: Values, line: Values, pair: $register) -> Values {
                [$($multiply_add(sums[$part], line[$part], pair)),*]
            }

            #[inline]
            #[target_feature(enable = $features)]
            fn shift_left(values: Values, bits: usize) -> Values {
                [$($left(values[$part], _mm_cvtsi32_si128(bits as i32))),*]
            }

            #[inline]
            #[target_feature(enable = $features)]
            fn shift_right(values: Values, bits: usize) -> Values {
                [$($right(values[$part], _mm_cvtsi32_si128(bits as i32))),*]
            }

            #[inline]
            #[target_feature(enable = $features)]
            fn shift_right_signed(values: Values, bits: usize) -> Values {
                [$($signed(values[$part], _mm_cvtsi32_si128(bits as i32))),*]
            }

            #[inline]
            #[target_feature(enable = $features)]
            fn or(a: Values, b: Values) -> Values {
                [$($or(a[$part], b[$part])),*]
            }
        }
    };
}

#[cfg(target_arch = "x86_64")]
use crate::vector::madd::{add_eight, add_sixteen};

/// Adds the products of `a` and `b`, in adjacent pairs, to sixteen 32-bit sums. The compiler would
/// split the intrinsic of this instruction into two slower instructions.
#[cfg(target_arch = "x86_64")]
#[inline]
#[target_feature(enable = "avx512f,avx512bw,avx512vnni")]
fn add_sixteen_fused(mut sums: __m512i, a: __m512i, b: __m512i) -> __m512i {
    // SAFETY: the instruction uses only these registers, and its target feature is enabled.
    unsafe {
        std::arch::asm!(
            "vpdpwssd {sums}, {a}, {b}",
            sums = inout(zmm_reg) sums,
            a = in(zmm_reg) a,
            b = in(zmm_reg) b,
            options(pure, nomem, nostack, preserves_flags),
        );
    }
    sums
}

#[cfg(target_arch = "x86_64")]
x86!(
    avx512_vnni, "avx512f,avx512bw,avx512vnni", __m512i, [0], rows: 8, panels: 2,
    _mm512_set1_epi32, _mm512_sll_epi16, _mm512_srl_epi16, _mm512_sra_epi16, _mm512_or_si512,
    add_sixteen_fused
);
#[cfg(target_arch = "x86_64")]
x86!(
    avx512, "avx512f,avx512bw", __m512i, [0], rows: 8, panels: 2,
    _mm512_set1_epi32, _mm512_sll_epi16, _mm512_srl_epi16, _mm512_sra_epi16, _mm512_or_si512,
    add_sixteen
);
#[cfg(target_arch = "x86_64")]
x86!(
    avx2, "avx2", __m256i, [0, 1], rows: 4, panels: 1,
    _mm256_set1_epi32, _mm256_sll_epi16, _mm256_srl_epi16, _mm256_sra_epi16, _mm256_or_si256,
    add_eight
);

#[cfg(target_arch = "aarch64")]
mod neon {
    use super::*;
    use crate::vector::madd::add_both;
    use std::arch::aarch64::*;

    type Values = [int16x8_t; 4];
    /// One sum for each position of a line. The two sums of a lane are added last.
    type Sums = [[int32x4_t; 2]; 4];

    conversions!();
    kernels!(#[target_feature(enable = "neon")] rows: 3, panels: 1);

    /// Evaluates `$value` for each of the four registers of a line.
    macro_rules! each_part {
        ($part:ident, $value:expr) => {
            each_part!($part, $value, 0 1 2 3)
        };
        ($part:ident, $value:expr, $($index:literal)*) => {
            [$({
                let $part = $index;
                $value
            }),*]
        };
    }

    #[inline]
    #[target_feature(enable = "neon")]
    fn zero() -> Sums {
        [[vdupq_n_s32(0); 2]; 4]
    }

    #[inline]
    #[target_feature(enable = "neon")]
    fn lane_sums(sums: Sums) -> [i32; LANES] {
        let sums = each_part!(i, vpaddq_s32(sums[i][0], sums[i][1]));
        // SAFETY: both types have 64 bytes, and any bit pattern is valid.
        unsafe { std::mem::transmute::<[int32x4_t; 4], [i32; LANES]>(sums) }
    }

    #[inline]
    #[target_feature(enable = "neon")]
    fn splat(pair: &Pair) -> int16x8_t {
        // SAFETY: both types have 4 bytes, and any bit pattern is valid.
        let pair = unsafe { std::mem::transmute::<Pair, i32>(*pair) };
        vreinterpretq_s16_s32(vdupq_n_s32(pair))
    }

    #[inline]
    #[target_feature(enable = "neon")]
    fn multiply_add(sums: Sums, line: Values, pair: int16x8_t) -> Sums {
        each_part!(i, add_both(sums[i], line[i], pair))
    }

    #[inline]
    #[target_feature(enable = "neon")]
    fn shift_left(values: Values, bits: usize) -> Values {
        each_part!(i, vshlq_s16(values[i], vdupq_n_s16(bits as i16)))
    }

    #[inline]
    #[target_feature(enable = "neon")]
    fn shift_right(values: Values, bits: usize) -> Values {
        let left = vdupq_n_s16(-(bits as i16));
        each_part!(
            i,
            vreinterpretq_s16_u16(vshlq_u16(vreinterpretq_u16_s16(values[i]), left))
        )
    }

    #[inline]
    #[target_feature(enable = "neon")]
    fn shift_right_signed(values: Values, bits: usize) -> Values {
        each_part!(i, vshlq_s16(values[i], vdupq_n_s16(-(bits as i16))))
    }

    #[inline]
    #[target_feature(enable = "neon")]
    fn or(a: Values, b: Values) -> Values {
        each_part!(i, vorrq_s16(a[i], b[i]))
    }
}

mod portable {
    use super::*;

    type Values = [i16; 2 * LANES];
    type Sums = [i32; LANES];

    kernels!(rows: 3, panels: 1);

    fn load(line: &Line) -> Values {
        line.0
    }

    fn store(values: Values) -> Line {
        Line(values)
    }

    fn zero() -> Sums {
        [0; LANES]
    }

    fn lane_sums(sums: Sums) -> Sums {
        sums
    }

    fn splat(pair: &Pair) -> Pair {
        *pair
    }

    // This and the shifts are not inlined, because the unrolled kernels would be very large.
    #[inline(never)]
    fn multiply_add(mut sums: Sums, line: Values, pair: Pair) -> Sums {
        for (sum, values) in sums.iter_mut().zip(line.as_chunks::<2>().0) {
            *sum = sum.wrapping_add(crate::vector::dot(values, &pair));
        }
        sums
    }

    #[inline(never)]
    fn shift_left(values: Values, bits: usize) -> Values {
        values.map(|value| value << bits)
    }

    #[inline(never)]
    fn shift_right(values: Values, bits: usize) -> Values {
        values.map(|value| (value.cast_unsigned() >> bits).cast_signed())
    }

    #[inline(never)]
    fn shift_right_signed(values: Values, bits: usize) -> Values {
        values.map(|value| value >> bits)
    }

    #[inline(never)]
    fn or(a: Values, b: Values) -> Values {
        std::array::from_fn(|i| a[i] | b[i])
    }
}
