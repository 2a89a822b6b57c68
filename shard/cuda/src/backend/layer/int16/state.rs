//! Reads the keys and values that a link inherits, and appends its own
//! (`docs/specification/continued.md`, "The circuit").

use super::{Cells, Int16Pass, NULL, u32_arg};
use crate::backend::CudaBackend;
use crate::backend::launch::Buffer;
use crate::device::Device;
use obelysk_model::infer::int16::LayerState;
use obelysk_protocol::circuit::continued::{
    INHERITED_SUFFIX, PAGE_TOKENS, STATE_SUFFIX, StateLayout,
};
use obelysk_protocol::circuit::int16::FINE_BITS;
use std::ops::Range;
use std::sync::Arc;

/// A page of keys and values, or a slot of a delta slice.
pub(in super::super) enum Page<D: Device> {
    /// One that the host has already.
    Shared(Arc<[i16]>),
    /// One that kernels write.
    New(Buffer<D>),
}

impl<D: Device> Page<D> {
    fn download(self, backend: &CudaBackend<D>) -> Arc<[i16]> {
        match self {
            Self::Shared(page) => page,
            Self::New(buffer) => backend.download_page(&buffer),
        }
    }
}

/// A layer's state after a link's rows. It is downloaded when the pass has ended, so that the host
/// does not wait in between.
pub(in super::super) enum NewState<D: Device> {
    Pages(Vec<Page<D>>),
    /// Each slot with its position.
    Slots([(usize, Page<D>); 2]),
}

impl<D: Device> NewState<D> {
    pub(in super::super) fn download(self, backend: &CudaBackend<D>) -> LayerState {
        match self {
            Self::Pages(pages) => {
                LayerState::new(pages.into_iter().map(|it| it.download(backend)).collect())
            }
            Self::Slots(slots) => {
                LayerState::of_slots(slots.map(|(position, it)| (position, it.download(backend))))
            }
        }
    }
}

/// Returns the keys (`half` 0) or the values (1) of each page.
pub(super) fn halves<D: Device>(pages: &[Buffer<D>], half: usize) -> Vec<Buffer<D>> {
    let half = |page: &Buffer<D>| page.slice(half * page.len() / 2, page.len() / 2);
    pages.iter().map(half).collect()
}

impl<D: Device> Int16Pass<'_, '_, D> {
    /// Writes the columns of a link's inherited pages, of its new ones, and of the sums that select
    /// its own rows from those. Returns the inherited pages.
    pub(super) fn extend_state(&mut self, own: [&Cells<D>; 2]) -> Option<Vec<Buffer<D>>> {
        let backend = self.pass.backend;
        let text = self.input.text();
        let inherited = text.inherited();
        let page_cells = StateLayout::new(self.input.model).page_cells() as usize;
        let parent = (self.input.parent.pages()).get(..inherited.div_ceil(PAGE_TOKENS))?;
        if parent.iter().any(|page| page.len() != page_cells) {
            return None;
        }
        let pages: Vec<_> = parent.iter().map(|page| backend.page(page)).collect();
        self.write_page_columns(&pages, 0, INHERITED_SUFFIX)?;

        let whole = inherited / PAGE_TOKENS;
        let new_page = |page: usize| {
            let out = backend.buffer(size_of::<i16>() * page_cells);
            let sizes = [self.rows(), page * PAGE_TOKENS, inherited, text.end()].map(u32_arg);
            let parent = pages.get(page).map_or(NULL, Buffer::arg);
            let inputs = [parent, own[0].arg(), own[1].arg()];
            let args = [&inputs[..], &sizes, &[u32_arg(page_cells), out.arg()]].concat();
            backend.launch_over("new_page", page_cells as u64, &args);
            out
        };
        let new: Vec<_> = (whole..text.end().div_ceil(PAGE_TOKENS))
            .map(new_page)
            .collect();
        self.write_page_columns(&new, whole, STATE_SUFFIX)?;
        self.write_placed_rows(own)?;
        let shared = parent[..whole].iter().cloned().map(Page::Shared);
        let all = shared.chain(new.into_iter().map(Page::New));
        self.pass.link_state = Some(NewState::Pages(all.collect()));
        Some(pages)
    }

    /// Writes pages, or parts of them, to these columns, without the `shift` low bits of their cells.
    pub(super) fn write_pages(
        &mut self,
        pages: &[Buffer<D>],
        names: &[String],
        shift: usize,
    ) -> Option<()> {
        let cells = pages.iter().map(Buffer::len).sum::<usize>() / size_of::<i16>();
        if cells > 0 {
            let targets = self.pass.store.take_targets(names, 1, cells)?;
            self.pass.backend.write_pages(pages, shift, targets.args());
        }
        Some(())
    }

    fn write_page_columns(
        &mut self,
        pages: &[Buffer<D>],
        first: usize,
        suffix: &str,
    ) -> Option<()> {
        let blocks = StateLayout::new(self.input.model).block_logs().count();
        let names = |page| (0..blocks).map(move |block| format!("page.{page}.{block}{suffix}"));
        let names: Vec<_> = (first..first + pages.len()).flat_map(names).collect();
        self.write_pages(pages, &names, 0)
    }

    /// Writes the values of the pages from `first` on without their low bits, for fine attention.
    pub(super) fn write_coarse_pages(&mut self, pages: &[Buffer<D>], first: usize) -> Option<()> {
        let names: Vec<_> = (first..first + pages.len())
            .flat_map(|page| self.existing_blocks(&format!("page.{page}.v"), ".coarse"))
            .map(|block| block + ".coarse")
            .collect();
        self.write_pages(&halves(pages, 1), &names, FINE_BITS)
    }

    fn write_placed_rows(&mut self, own: [&Cells<D>; 2]) -> Option<()> {
        let layout = StateLayout::new(self.input.model);
        let keys = layout.key_blocks();
        for (x, blocks) in own.iter().zip([0..keys, keys..layout.block_logs().count()]) {
            let names = |t| Range::clone(&blocks).map(move |block| format!("placed.{t}.{block}"));
            let names: Vec<_> = (0..self.blocks.count).flat_map(names).collect();
            let targets = self.take_targets(&names, &[".sum"], x.len)?;
            let shape = [self.rows_arg(), self.token_arg(), self.padding_arg()];
            let args = [&[x.arg()][..], &shape, &targets.args(), &[x.len_arg()]].concat();
            (self.pass.backend).launch_over("placed_columns", x.len as u64, &args);
        }
        Some(())
    }
}
