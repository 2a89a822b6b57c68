//! Checks single instructions against values that follow from the PTX manual's definitions.

use obelysk_ptx::{Launch, Memory, Module};

/// Each line has instructions and then the value that they leave in `r`, `d`, `h` or `p`, which
/// have 32, 64 and 16 bits and one bit.
const CASES: &str = "
add.s32 r, 0x7fffffff, 1 => r 80000000
add.sat.s32 r, 0x7fffffff, 1 => r 7fffffff
sub.sat.s32 r, -2147483647, 5 => r 80000000
add.s64 d, 0xffffffff, 1 => d 100000000
sub.s64 d, 0x100000000, 1 => d ffffffff
add.u16 h, 0xffff, 2; setp.eq.u16 p, h, 1 => p 1
add.cc.u32 r, -1, 1; addc.cc.u32 r, -1, 0; addc.u32 r, 5, 0 => r 6
sub.cc.u32 r, 0, 1; subc.cc.u32 r, 0, 0; subc.u32 r, 5, 0 => r 4
add.cc.u64 d, -1, 1; addc.u64 d, 1, 1 => d 3
mad.lo.cc.u32 r, -1, -1, -1; madc.hi.u32 r, -1, -1, 0 => r ffffffff
mad.lo.s32 r, -3, 4, 2 => r fffffff6
mad.wide.u32 d, -1, -1, 0x1fffffffe => d ffffffffffffffff
mul.hi.s32 r, -2, 0x40000000 => r ffffffff
mul.hi.u32 r, -2, 0x40000000 => r 3fffffff
mul.hi.u16 h, 0xffff, 0x100 => h ff
mul.wide.s16 r, -2, 3 => r fffffffa
mul.wide.s32 d, -2, 3 => d fffffffffffffffa
mul.lo.s64 d, 0x100000001, 0x1ffffffff => d ffffffff
mul.hi.u64 d, -1, -1 => d fffffffffffffffe
mul.hi.s64 d, -1, 1 => d ffffffffffffffff
mul24.lo.s32 r, 0xffffff, 2 => r fffffffe
mul24.hi.u32 r, 0x800000, 0x800000 => r 40000000
div.s32 r, -7, 2 => r fffffffd
rem.s32 r, -7, 2 => r ffffffff
div.u32 r, -7, 2 => r 7ffffffc
rem.u64 d, -1, 10 => d 5
div.s64 d, -9, -2 => d 4
abs.s32 r, -5 => r 5
abs.s16 h, 0xfffb => h 5
abs.s64 d, -5 => d 5
neg.s64 d, 1 => d ffffffffffffffff
min.s32 r, -1, 1 => r ffffffff
min.u32 r, -1, 1 => r 1
max.s32 r, -1, 1 => r 1
max.u32 r, -1, 1 => r ffffffff
max.s16 h, 0x8000, 1 => h 1
min.s64 d, -1, 1 => d ffffffffffffffff
max.u64 d, 0x100000000, 0xffffffff => d 100000000
sad.s32 r, -3, 4, 10 => r 11
dp4a.s32.s32 r, 0xff02ff01, 0x80030201, 1 => r 86
dp4a.u32.s32 r, 0xff000000, 0xff000000, 0 => r ffffff01
dp4a.u32.u32 r, -1, -1, 0 => r 3f804
dp2a.lo.s32.s32 r, 0xffff0002, 0x7f7f03ff, 0 => r fffffffb
dp2a.hi.u32.u32 r, 0xffff0002, 0x02ff0000, 0 => r 201fc
setp.lt.s32 p, -1, 0 => p 1
setp.lo.u32 p, -1, 0 => p 0
setp.ge.s32 p, -1, 0 => p 0
setp.le.u32 p, 3, 3 => p 1
setp.gt.s64 p, 0x100000000, 0xffffffff => p 1
setp.le.s64 p, -1, 0 => p 1
setp.hs.u64 p, 1, -1 => p 0
setp.ne.b64 p, 0x100000000, 0 => p 1
setp.lt.s16 p, 0x8000, 0 => p 1
mov.pred q, 0; setp.eq.and.s32 q|p, 1, 2, !q => p 1
mov.pred q, 1; not.pred p, q => p 0
set.lt.u32.s32 r, -1, 0 => r ffffffff
slct.u32.s32 r, 1, 2, -1 => r 2
mov.pred q, 1; selp.b64 d, -2, 3, q => d fffffffffffffffe
mov.pred q, 1; mov.u32 r, 1; @!q mov.u32 r, 2; @q add.u32 r, r, 4 => r 5
cvt.s32.s8 r, 0x180 => r ffffff80
cvt.u64.s32 d, -1 => d ffffffffffffffff
cvt.s64.u32 d, -1 => d ffffffff
cvt.u32.u16 r, -1 => r ffff
cvt.u8.u32 r, 0x1234 => r 34
cvt.sat.s8.s32 r, -300 => r ffffff80
cvt.sat.u16.s32 h, -1 => h 0
cvt.sat.s32.u64 r, -1 => r 7fffffff
cnot.b32 r, 0 => r 1
lop3.b32 r, 0xf0, 0xcc, 0xaa, 0x1a => r 1a
shl.b32 r, 1, 32 => r 0
shr.u32 r, -1, 33 => r 0
shr.s32 r, -8, 40 => r ffffffff
shr.u16 h, -1, 4 => h fff
shl.b64 d, 0x80000001, 1 => d 100000002
shl.b64 d, 3, 63 => d 8000000000000000
shr.s64 d, 0x8000000000000000, 31 => d ffffffff00000000
shr.u64 d, -1, 36 => d fffffff
mov.u32 r, 33; shl.b64 d, 1, r => d 200000000
mov.u32 r, 64; shr.u64 d, -1, r => d 0
mov.u32 r, 70; shr.s64 d, -2, r => d ffffffffffffffff
shf.l.wrap.b32 r, 0x89abcdef, 0x01234567, 40 => r 23456789
shf.r.wrap.b32 r, 0x89abcdef, 0x01234567, 8 => r 6789abcd
shf.r.wrap.b32 r, 1, 2, 32 => r 1
shf.r.clamp.b32 r, 1, 2, 40 => r 2
shf.l.clamp.b32 r, 1, 2, 32 => r 1
prmt.b32 r, 0x33221180, 0x77665544, 0x8740 => r ff774480
prmt.b32.f4e r, 0x33221100, 0x77665544, 1 => r 44332211
prmt.b32.b4e r, 0x33221100, 0x77665544, 0 => r 55667700
bfe.u32 r, 0xabcd, 4, 8 => r bc
bfe.s32 r, 0xabcd, 4, 8 => r ffffffbc
bfe.s32 r, 0x80000000, 28, 8 => r fffffff8
bfe.u32 r, -1, 5, 0 => r 0
bfe.u64 d, 0xabc0000000, 28, 12 => d abc
bfi.b32 r, 0xff, 0x12345678, 28, 8 => r f2345678
bfi.b64 d, 5, 7, 32, 32 => d 500000007
mov.u32 r, 4; bfi.b32 r, 0, -1, r, r => r ffffff0f
bmsk.clamp.b32 r, 4, 8 => r ff0
szext.wrap.s32 r, 0x80, 8 => r ffffff80
brev.b32 r, 6 => r 60000000
brev.b64 d, 1 => d 8000000000000000
clz.b32 r, 0 => r 20
clz.b64 r, 1 => r 3f
popc.b64 r, -2 => r 3f
bfind.u32 r, 0 => r ffffffff
bfind.s32 r, -5 => r 2
bfind.shiftamt.u32 r, 1 => r 1f
mov.b64 d, {1, 2} => d 200000001
mov.b64 {_, r}, 0x300000004 => r 3
mov.b32 {_, h}, 0x12345678; mov.b32 r, {h, h} => r 12341234
st.shared.u32 [s], 0x80ff7f01; ld.shared.s8 d, [s+2] => d ffffffffffffffff
st.shared.v2.u16 [s], {1, -2}; ld.shared.v4.u8 {_, _, h, _}, [s] => h fe
st.shared.u32 [s], 5; cvta.shared.u64 d, s; ld.u32 r, [d] => r 5
st.shared.u32 [s], -1; red.shared.min.u32 [s], 3; atom.shared.max.s32 r, [s], -1 => r 3
st.shared.u32 [s], 6; red.shared.and.b32 [s], 3; red.shared.or.b32 [s], 8; red.shared.xor.b32 [s], \
                     3; atom.shared.exch.b32 r, [s], 0 => r 9
st.shared.u32 [s], 1; atom.shared.cas.b32 r, [s], 2, 3; atom.shared.cas.b32 r, [s], 1, 4; \
                     ld.shared.u32 r, [s] => r 4
st.shared.u32 [s], 2; red.shared.inc.u32 [s], 2; red.shared.dec.u32 [s], 7; ld.shared.u32 r, [s] \
                     => r 7
st.shared.u64 [s], 0xffffffff; red.shared.add.u64 [s], 1; ld.shared.u64 d, [s] => d 100000000
mov.u32 r, 1; t: .branchtargets A, B; brx.idx r, t; A: mov.u32 r, 7; B: add.u32 r, r, 1 => r 2
";

/// Runs instructions on `threads` threads, and returns what each has in `d` afterwards.
fn run(body: &str, threads: u32) -> Vec<u64> {
    let text = format!(
        ".entry k(.param .u64 out) {{
            .reg .b16 h; .reg .b32 r, lane, x<10>; .reg .b64 d, a; .reg .pred p, q;
            .shared .align 8 .b8 s[8];
            mov.u32 lane, %tid.x;
            {body};
            ld.param.u64 a, [out];
            mad.wide.u32 a, lane, 8, a;
            st.global.u64 [a], d;
        }}"
    );
    let module = Module::parse(&text).unwrap_or_else(|error| panic!("{body}: {error}"));
    let mut memory = Memory::new();
    let address = memory.allocate(0, 8 * threads as usize).unwrap();
    memory
        .launch(
            module.kernel("k").unwrap(),
            &Launch::new(1, threads, 0),
            &[&address.to_le_bytes()],
        )
        .unwrap();
    let mut out = vec![0; threads as usize];
    memory
        .read(address, bytemuck::cast_slice_mut(&mut out))
        .unwrap();
    out
}

#[test]
fn instructions_give_the_values_of_the_manual() {
    for case in CASES.trim().lines() {
        let (body, expected) = case.split_once(" => ").unwrap();
        let (register, value) = expected.split_once(' ').unwrap();
        let widen = match register {
            "r" => "cvt.u64.u32 d, r",
            "h" => "cvt.u64.u16 d, h",
            "p" => "selp.u64 d, 1, 0, p",
            _ => "",
        };
        assert_eq!(
            format!("{:x}", run(&format!("{body}; {widen}"), 1)[0]),
            value,
            "{body}"
        );
    }
}

/// Checks what each lane of a warp has in `r`.
fn assert_lanes(body: &str, expected: impl Fn(u64) -> u64) {
    let expected: Vec<u64> = (0..32).map(expected).collect();
    assert_eq!(
        run(&format!("{body}; cvt.u64.u32 d, r"), 32),
        expected,
        "{body}"
    );
}

#[test]
fn shuffles_votes_and_reductions_combine_the_right_lanes() {
    assert_lanes("shfl.sync.up.b32 r, lane, 3, 0, -1", |l| {
        if l < 3 { l } else { l - 3 }
    });
    assert_lanes("shfl.sync.up.b32 r, lane, 1, 0x1800, -1", |l| {
        if l % 8 == 0 { l } else { l - 1 }
    });
    assert_lanes("shfl.sync.down.b32 r, lane, 2, 0x181f, -1", |l| {
        if l % 8 < 6 { l + 2 } else { l }
    });
    assert_lanes(
        "shfl.sync.down.b32 r|p, lane, 2, 31, -1; selp.u32 r, 1, 0, p",
        |l| u64::from(l < 30),
    );
    assert_lanes("shfl.sync.bfly.b32 r, lane, 5, 31, -1", |l| l ^ 5);
    assert_lanes("shfl.sync.idx.b32 r, lane, 19, 0x101f, -1", |l| {
        l / 16 * 16 + 3
    });
    let first_four = "setp.lt.u32 p, lane, 4";
    assert_lanes(
        &format!("{first_four}; vote.sync.ballot.b32 r, !p, -1"),
        |_| 0xffff_fff0,
    );
    for (mode, expected) in [("any", 1), ("all", 0), ("uni", 0)] {
        assert_lanes(
            &format!("{first_four}; vote.sync.{mode}.pred p, p, -1; selp.u32 r, 1, 0, p"),
            |_| expected,
        );
    }
    assert_lanes(
        &format!("{first_four}; mov.u32 r, 0; @p activemask.b32 r"),
        |l| if l < 4 { 15 } else { 0 },
    );
    assert_lanes(
        &format!("{first_four}; selp.u32 r, 15, -16, p; redux.sync.add.u32 r, lane, r"),
        |l| if l < 4 { 6 } else { 490 },
    );
    assert_lanes("sub.s32 r, lane, 2; redux.sync.min.s32 r, r, -1", |_| {
        0xffff_fffe
    });
    assert_lanes("shr.u32 r, lane, 3; match.any.sync.b32 r, r, -1", |l| {
        0xff << (l / 8 * 8)
    });
    assert_lanes("match.all.sync.b32 r|p, lane, -1", |_| 0);
    assert_lanes(&format!("{first_four}; bar.red.popc.u32 r, 0, p"), |_| 4);
    assert_lanes("mov.u32 r, %lanemask_lt", |l| (1 << l) - 1);
}

#[test]
fn matrix_product_has_the_fragment_layout_of_the_manual() {
    // Fragment word w of a lane is a hash of both numbers.
    let word = |lane: u32, w: u32| (lane + 32 * w + 1).wrapping_mul(0x9e37_79b9);
    let fill: String = (0..10)
        .map(|w| {
            format!(
                "add.u32 x{w}, lane, {}; mul.lo.u32 x{w}, x{w}, 0x9e3779b9;",
                32 * w + 1
            )
        })
        .collect();
    for [left_type, right_type] in [["s8", "s8"], ["s8", "u8"], ["u8", "s8"], ["u8", "u8"]] {
        let element = |kind, lane, first_word: u32, i: u32| {
            let byte = word(lane, first_word + i / 4).to_le_bytes()[i as usize % 4];
            if kind == "s8" {
                i32::from(byte as i8)
            } else {
                i32::from(byte)
            }
        };
        // The manual gives the row and column of element i of each lane.
        let mut left = [[0; 32]; 16];
        let mut right = [[0; 8]; 32];
        for lane in 0..32 {
            for i in 0..16 {
                let row = lane / 4
                    + if (0..4).contains(&i) || (8..12).contains(&i) {
                        0
                    } else {
                        8
                    };
                let column = lane % 4 * 4 + (i & 3) + if i >= 8 { 16 } else { 0 };
                left[row as usize][column as usize] = element(left_type, lane, 0, i);
            }
            for i in 0..8 {
                let row = lane % 4 * 4 + (i & 3) + if i >= 4 { 16 } else { 0 };
                right[row as usize][lane as usize / 4] = element(right_type, lane, 4, i);
            }
        }
        for i in 0..4 {
            let body = format!(
                "{fill} mma.sync.aligned.m16n8k32.row.col.s32.{left_type}.{right_type}.s32 {{x6, \
                 x7, x8, x9}}, {{x0, x1, x2, x3}}, {{x4, x5}}, {{x6, x7, x8, x9}}; mov.u32 r, x{}",
                6 + i
            );
            assert_lanes(&body, |lane| {
                let row = lane as usize / 4 + if i >= 2 { 8 } else { 0 };
                let column = lane as usize % 4 * 2 + (i & 1);
                let sum: i32 = (0..32).map(|k| left[row][k] * right[k][column]).sum();
                word(lane as u32, 6 + i as u32)
                    .wrapping_add_signed(sum)
                    .into()
            });
        }
    }
}

#[test]
fn unsupported_ptx_is_an_error_that_names_its_line() {
    for bad in [
        "add.f32 r, r, r;",
        "cp.async.wait_all;",
        "add.rn.s32 r, r, r;",
        "mov.u32 r, %clock;",
        "bar.sync 1, 64;",
        "add.s32 r, r;",
        "call k;",
        ".reg .f32 f;",
        "bra nowhere;",
        "mov.u32 r, #;",
    ] {
        let error = Module::parse(&format!(".entry k() {{\n.reg .b32 r;\n{bad}\n}}")).unwrap_err();
        assert_eq!(error.line, 3, "{bad}: {error}");
    }
    assert!(Module::parse(".entry k() { ret;").is_err());
}
