//! Index files with a valid checksum that claim more than the blocks hold.

use super::*;
use crate::file::index_db::{IndexFile, IndexedBlock};
use crate::file::record::NamedHash;

fn open_with(rig: &mut Rig, index: &IndexFile) {
    let mut file = index.encode();
    file.extend(NamedHash::new("S").sum(&file));
    rig.close_roughly();
    rig.write_file("index.db", &file);
    rig.open();
}

#[test]
fn inflated_byte_counts_in_the_index_are_ignored() {
    for compression in [StoreCompression::None, StoreCompression::S2] {
        for (position, extra) in [(0, 1), (0, 1 << 20), (0, 1 << 50), (1, 1 << 20)] {
            let mut rig = Rig::with(|config| config.compression = compression);
            rig.put("foo", &"x".repeat(1_000));
            rig.roll();
            rig.maintenance();
            let (state, mut index) = (rig.state(), rig.store().index_content());

            index.bytes += extra;
            index.blocks[position].bytes += extra;
            open_with(&mut rig, &index);
            assert_eq!(rig.state(), state, "{extra} more in block {position}");
        }
    }
}

#[test]
fn index_claiming_millions_of_messages_in_empty_blocks_is_ignored() {
    const EACH: u64 = (1 << 24) - 1;
    for (bytes, last_block) in [(0, 20), (EACH * 30, 20), (0, 21)] {
        let mut rig = Rig::new();
        rig.store().sync().unwrap();
        let mut index = IndexFile { first_seq: 1, last_block, ..IndexFile::default() };
        for number in 1..=20 {
            rig.write_file(&format!("{number}.blk"), b"");
            index.blocks.push(IndexedBlock {
                index: number,
                bytes,
                first_seq: index.last_seq + 1,
                last_seq: index.last_seq + EACH,
                ..IndexedBlock::default()
            });
            index.last_seq += EACH;
            index.messages += EACH;
            index.bytes += bytes;
        }

        open_with(&mut rig, &index);
        assert_eq!(rig.shape(), (0, 0, 0));
        assert_eq!(rig.state().lost, None);
    }
}

#[test]
fn messages_missing_from_a_truncated_block_are_reported_at_startup() {
    for (len, lost) in [(0, vec![1, 2, 4]), (40, vec![2, 4])] {
        let mut rig = Rig::small(160, |_| {});
        rig.put_many("foo", 6);
        rig.remove(3);
        rig.reopen();
        rig.close_roughly();
        rig.write_file("1.blk", &rig.read_file("1.blk")[..len]);

        rig.open();
        assert_eq!(rig.shape().0, 5 - lost.len() as u64);
        assert_eq!(rig.state().lost.and_then(|lost| lost.messages), Some(lost));
    }
}
