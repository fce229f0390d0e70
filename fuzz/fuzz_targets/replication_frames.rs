//! Any byte stream decodes to the same frames wherever it is split, and each decoded frame survives a round trip
//! through the encoder.
#![no_main]

use libfuzzer_sys::fuzz_target;
use phalanx_replication::codec::{FrameDecoder, encode};

fn decode(pieces: &[&[u8]]) -> Vec<phalanx_replication::codec::PeerFrame> {
    let mut decoder = FrameDecoder::new();
    let mut frames = Vec::new();
    for piece in pieces {
        decoder.handle_data(piece);
        while let Ok(Some(frame)) = decoder.poll_frame() {
            frames.push(frame);
        }
    }
    frames
}

fuzz_target!(|input: (usize, Vec<u8>)| {
    let (cut, bytes) = input;
    let whole = decode(&[&bytes]);
    let (head, tail) = bytes.split_at(cut % (bytes.len() + 1));
    assert_eq!(decode(&[head, tail]), whole, "the result depends on where the stream is split");
    for frame in whole {
        assert_eq!(decode(&[&encode(&frame)]), [frame]);
    }
});
