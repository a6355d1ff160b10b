//! Pooled buffers: refcounted read blocks and staging buffers, one pool per thread.
//!
//! A *read block* is shared by all connections of a reactor. The block is filled and parsed, and is
//! normally free again before the next read. If a delivery keeps a slice of the block, the block
//! stays alive until that slice is written, and the pool provides another block in the meantime.

use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::Arc;

/// The maximum number of bytes per read. The size is large enough that a busy publisher costs one
/// read(2) and one write(2) per thousand small messages, and small enough to fit in a core's
/// second-level cache.
pub const BLOCK_BYTES: usize = 64 * 1024;
/// The maximum number of blocks that a pool keeps while their slices wait to be written. Further
/// blocks are dropped, and freed with their last slice.
const BLOCKS_KEPT: usize = 16;
/// Staging buffers start at this capacity.
const STAGING_BYTES: usize = 4 * 1024;
/// The maximum number of staging buffers that a pool keeps. A wide fan-out needs one per
/// destination.
const STAGING_KEPT: usize = 256;
/// The maximum total capacity of the kept staging buffers.
const STAGING_KEPT_BYTES: usize = 8 * 1024 * 1024;
/// After this many staging buffers have come back, the pool frees those that it has not needed
/// meanwhile. A thread that is never idle would otherwise keep the buffers of its largest burst.
const RETURNS_PER_REVIEW: usize = 4096;

/// A refcounted block of initialised bytes, writable while it is not shared.
pub struct Block(Arc<[u8]>);

struct SharedBlock(Arc<[u8]>);

impl AsRef<[u8]> for SharedBlock {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Block {
    fn new() -> Block {
        Block(Arc::from(vec![0u8; BLOCK_BYTES]))
    }

    /// Returns the whole block for writing, unless a slice of the block is still alive.
    pub fn bytes_mut(&mut self) -> Option<&mut [u8]> {
        Arc::get_mut(&mut self.0)
    }

    /// The whole block.
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns a handle from which slices are taken. The block is not written to while any slice is
    /// alive.
    pub fn share(&self) -> Bytes {
        Bytes::from_owner(SharedBlock(self.0.clone()))
    }
}

/// A thread's free buffers.
#[derive(Default)]
pub struct Pool {
    blocks: VecDeque<Block>,
    staging: Vec<Vec<u8>>,
    staging_bytes: usize,
    /// The number of staging buffers that have stayed in the pool since the last review.
    unused: usize,
    returns: usize,
}

impl Pool {
    /// An empty pool.
    pub fn new() -> Pool {
        Pool::default()
    }

    /// Returns a block that has no other references.
    pub fn block(&mut self) -> Block {
        for _ in 0..self.blocks.len() {
            let Some(mut block) = self.blocks.pop_front() else { break };
            if block.bytes_mut().is_some() {
                return block;
            }
            self.blocks.push_back(block);
        }
        Block::new()
    }

    /// Takes a block back, shared or not.
    pub fn put_block(&mut self, block: Block) {
        if self.blocks.len() < BLOCKS_KEPT {
            self.blocks.push_back(block);
        }
    }

    /// An empty staging buffer.
    pub fn staging(&mut self) -> Vec<u8> {
        match self.staging.pop() {
            Some(b) => {
                self.staging_bytes -= b.capacity();
                self.unused = self.unused.min(self.staging.len());
                b
            }
            None => Vec::with_capacity(STAGING_BYTES),
        }
    }

    /// Takes a staging buffer back.
    pub fn put_staging(&mut self, mut buffer: Vec<u8>) {
        let capacity = buffer.capacity();
        if capacity == 0
            || self.staging.len() >= STAGING_KEPT
            || self.staging_bytes + capacity > STAGING_KEPT_BYTES
        {
            return;
        }
        buffer.clear();
        self.staging_bytes += capacity;
        self.staging.push(buffer);
        self.returns += 1;
        if self.returns == RETURNS_PER_REVIEW {
            self.free_unused();
        }
    }

    #[cold]
    fn free_unused(&mut self) {
        let freed: usize = self.staging.drain(..self.unused).map(|it| it.capacity()).sum();
        self.staging_bytes -= freed;
        (self.unused, self.returns) = (self.staging.len(), 0);
    }

    /// Frees everything: called when the thread has been idle for a while.
    pub fn trim(&mut self) {
        *self = Pool::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_with_a_live_slice_is_not_reused() {
        let mut pool = Pool::new();
        let mut block = pool.block();
        block.bytes_mut().unwrap()[..3].copy_from_slice(b"abc");
        let slice = block.share().slice(0..3);
        pool.put_block(block);
        let mut other = pool.block();
        other.bytes_mut().unwrap()[..3].copy_from_slice(b"xyz");
        assert_eq!(&slice[..], b"abc");
        drop(slice);
        pool.put_block(other);
        // Both are free now, and the first one comes back first.
        assert_eq!(&pool.block().bytes()[..3], b"abc");
    }

    #[test]
    fn a_busy_pool_frees_the_buffers_of_a_burst_and_keeps_those_in_use() {
        let mut pool = Pool::new();
        let mut fan_out = |destinations: usize, rounds: usize| {
            for _ in 0..rounds {
                let buffers: Vec<_> = (0..destinations).map(|_| pool.staging()).collect();
                buffers.into_iter().for_each(|buffer| pool.put_staging(buffer));
            }
            (pool.staging.len(), pool.staging_bytes / STAGING_BYTES)
        };
        assert_eq!(fan_out(200, 100), (200, 200));
        assert_eq!(fan_out(3, RETURNS_PER_REVIEW), (3, 3));
    }

    #[test]
    fn staging_buffers_are_reused_empty_and_bounded() {
        let mut pool = Pool::new();
        let mut b = pool.staging();
        b.extend_from_slice(&[1; 10_000]);
        let capacity = b.capacity();
        pool.put_staging(b);
        let b = pool.staging();
        assert!(b.is_empty());
        assert_eq!(b.capacity(), capacity);
        pool.put_staging(Vec::with_capacity(STAGING_KEPT_BYTES + 1));
        assert!(pool.staging.is_empty());
    }
}
