// Kernels for the pages in which a continued proof keeps a layer's keys and values. A page has 16-bit
// cells, indexed by keys or values, channel and token. `pages` holds device addresses.
#define PAGE_LOG 9
#define PAGE_TOKENS (1u << PAGE_LOG)

struct __align__(8) PageCells { short v[4]; };

// Lays runs of `run_cells` cells end to end, and writes them as one column for each block, without their
// `shift` low bits. Each of the `n` iterations takes four cells, and no block has fewer.
extern "C" __global__ void page_columns(const u64* runs, u32 run_cells, u32 shift, const u64* at, u32 log, u32 n) {
    u32 step = gridDim.x * blockDim.x;
    for (u32 i = blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        u32* column = column_of(at, 1, 0, log, 4ull * i);
        if (!column) continue;
        PageCells cells = ((const PageCells*)runs[i / (run_cells / 4)])[i % (run_cells / 4)];
        Piece out;
#pragma unroll
        for (u32 e = 0; e < 4; e++) out.w[e] = element_of(cells.v[e] >> shift);
        *(Piece*)(column + (4ull * i & ((1ull << log) - 1))) = out;
    }
}

// Writes the page that starts at token `first` of a text whose tokens from `inherited` to `end` are the
// first rows of `keys` and `values`. Earlier ones come from `parent`, and later ones are 0.
extern "C" __global__ void new_page(const short* parent, const i32* keys, const i32* values, u32 rows, u32 first, u32 inherited, u32 end, u32 n, short* out) {
    u32 step = gridDim.x * blockDim.x, channels = n >> (PAGE_LOG + 1);
    for (u32 i = blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) {
        u32 token = first + i % PAGE_TOKENS, line = i >> PAGE_LOG;
        const i32* own = line < channels ? keys + line * rows : values + (line - channels) * rows;
        out[i] = token < inherited ? parent[i] : token < end ? (short)own[token - inherited] : 0;
    }
}

// Writes the sums that select a link's own rows from its new pages: the first `tokens` rows of `x`.
extern "C" __global__ void placed_columns(const i32* x, u64 rows, u32 token_log, u64 tokens, const u64* at, u32 log, u64 n) {
    u64 step = (u64)gridDim.x * blockDim.x;
    for (u64 i = (u64)blockIdx.x * blockDim.x + threadIdx.x; i < n; i += step) put(at, 1, 0, log, by_blocks(i, n, rows, token_log), i % rows < tokens ? x[i] : 0);
}
