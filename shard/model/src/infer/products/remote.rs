//! Lets a child process use its parent's cache through a socket, so that local provers read what the
//! parent has generated, and all share one budget.
//!
//! The parent first sends the cache's seed. A request is a byte for its kind, a text's key, two
//! numbers and any keys or products. Only [`GET`] has a response. Both ends are the same program.

use super::keys::{Key, Seed};
use super::table::Use;
use super::{Product, ProductCache, Sums, lock};
use std::io::{self, BufRead as _, BufReader, BufWriter, ErrorKind, Read, Write};
use std::ops::Range;
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{Receiver, sync_channel};
use std::sync::{Arc, Mutex};

/// Has a segment and a count, and then that many keys.
const GET: u8 = 1;
/// Has a segment and a count, and then that many keys, each with its sums.
const PUT: u8 = 2;
/// Has the first segment and the end of a range.
const RELEASE: u8 = 3;
/// No number in a message is larger. It exceeds every vocabulary and every batch.
const MAX_NUMBER: usize = 1 << 24;
const BUFFER_BYTES: usize = 128 << 10;

/// The child's end. If the socket fails, every product is missing.
pub(super) struct RemoteCache {
    pub seed: Seed,
    connection: Mutex<Connection>,
}

struct Connection {
    requests: BufWriter<UnixStream>,
    responses: Receiver<Vec<Option<Sums>>>,
}

impl RemoteCache {
    pub(crate) fn connect(
        socket: UnixStream,
        on_close: impl FnOnce() + Send + 'static,
    ) -> io::Result<Self> {
        let mut reader = BufReader::with_capacity(BUFFER_BYTES, socket.try_clone()?);
        let seed = read_array(&mut reader)?;
        let (sender, responses) = sync_channel(1);
        // The thread reads between requests too, and so notices at once that the parent has ended.
        std::thread::Builder::new().spawn(move || {
            while read_response(&mut reader).is_ok_and(|found| sender.send(found).is_ok()) {}
            on_close();
        })?;
        let connection = Connection {
            requests: BufWriter::with_capacity(BUFFER_BYTES, socket),
            responses,
        };
        Ok(Self {
            seed,
            connection: Mutex::new(connection),
        })
    }

    pub(crate) fn get(&self, used_by: Use, keys: &[Key]) -> Vec<Option<Sums>> {
        let request = || {
            let mut connection = lock(&self.connection);
            let out = &mut connection.requests;
            write_header(out, GET, used_by.text, [used_by.segment, keys.len()]).ok()?;
            for key in keys {
                out.write_all(&key.to_le_bytes()).ok()?;
            }
            out.flush().ok()?;
            connection.responses.recv().ok()
        };
        request().unwrap_or_else(|| vec![None; keys.len()])
    }

    pub(crate) fn put(&self, used_by: Use, products: &[Product]) {
        let request = || {
            let out = &mut lock(&self.connection).requests;
            write_header(out, PUT, used_by.text, [used_by.segment, products.len()])?;
            for product in products {
                out.write_all(&product.key.to_le_bytes())?;
                write_sums(out, &product.sums)?;
            }
            out.flush()
        };
        let _ = request();
    }

    pub(crate) fn release_text(&self, text: Key, segments: &Range<usize>) {
        let out = &mut lock(&self.connection).requests;
        let range = [segments.start, segments.end].map(|segment| segment.min(MAX_NUMBER));
        let _ = write_header(out, RELEASE, Some(text), range).and_then(|()| out.flush());
    }
}

/// Answers a child's requests until it closes the socket.
pub(super) fn serve(cache: &ProductCache, socket: &UnixStream) -> io::Result<()> {
    let requests = &mut BufReader::with_capacity(BUFFER_BYTES, socket);
    let out = &mut BufWriter::with_capacity(BUFFER_BYTES, socket);
    out.write_all(cache.seed())?;
    out.flush()?;
    while !requests.fill_buf()?.is_empty() {
        let [kind] = read_array(requests)?;
        let text = read_key(requests)?;
        let segment = read_number(requests)?;
        let number = read_number(requests)?;
        let used_by = Use {
            segment,
            text: Some(text).filter(|text| *text != 0),
            reads: text != 0,
        };
        match kind {
            GET => {
                let keys: io::Result<Vec<Key>> = (0..number).map(|_| read_key(requests)).collect();
                write_number(out, number)?;
                for sums in cache.get(used_by, &keys?) {
                    write_sums(out, sums.as_ref().map_or(&[], |sums| sums))?;
                }
                out.flush()?;
            }
            PUT => {
                let read_product = |_| {
                    Ok(Product {
                        key: read_key(requests)?,
                        sums: read_sums(requests)?.ok_or(ErrorKind::InvalidData)?,
                    })
                };
                let products: io::Result<Vec<Product>> = (0..number).map(read_product).collect();
                cache.put(used_by, products?);
            }
            RELEASE => cache.release_text(text, segment..number),
            _ => return Err(ErrorKind::InvalidData.into()),
        }
    }
    Ok(())
}

fn write_header(
    out: &mut impl Write,
    kind: u8,
    text: Option<Key>,
    numbers: [usize; 2],
) -> io::Result<()> {
    out.write_all(&[kind])?;
    out.write_all(&text.unwrap_or_default().to_le_bytes())?;
    numbers.into_iter().try_for_each(|n| write_number(out, n))
}

fn write_number(out: &mut impl Write, number: usize) -> io::Result<()> {
    out.write_all(&(number as u32).to_le_bytes())
}

/// Writes a product. A missing one has no sums.
fn write_sums(out: &mut impl Write, sums: &[[u8; 4]]) -> io::Result<()> {
    write_number(out, sums.len())?;
    out.write_all(sums.as_flattened())
}

fn read_array<const N: usize>(reader: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    reader.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn read_key(reader: &mut impl Read) -> io::Result<Key> {
    read_array(reader).map(Key::from_le_bytes)
}

fn read_number(reader: &mut impl Read) -> io::Result<usize> {
    let number = u32::from_le_bytes(read_array(reader)?) as usize;
    Ok(Some(number)
        .filter(|number| *number <= MAX_NUMBER)
        .ok_or(ErrorKind::InvalidData)?)
}

fn read_sums(reader: &mut impl Read) -> io::Result<Option<Sums>> {
    let mut sums = vec![[0; 4]; read_number(reader)?];
    reader.read_exact(sums.as_flattened_mut())?;
    Ok((!sums.is_empty()).then(|| Arc::new(sums)))
}

fn read_response(reader: &mut impl Read) -> io::Result<Vec<Option<Sums>>> {
    (0..read_number(reader)?)
        .map(|_| read_sums(reader))
        .collect()
}
