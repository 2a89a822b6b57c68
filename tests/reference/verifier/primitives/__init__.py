"""Fields, hashes, transcripts, sumchecks, Merkle trees and the code: docs/specification/primitives.md."""
