//! A scalable Bloom filter stored in the bytes of a string: a chain of layers, each with a larger capacity and a lower
//! error rate than the previous one (Almeida, Baquero, Preguiça and Hutchison: scalable Bloom filters).
//!
//! The functions here parse a string as a filter, test items against it, and produce the few bytes that an insertion
//! changes. `docs/internals/formats.md` describes the layout.

use crate::keyspace::sip;

/// The last byte is the version of the layout.
pub(crate) const MAGIC: [u8; 8] = *b"RMBLOOM\x01";
const HEADER_BYTES: usize = 48;
const LAYER_HEADER_BYTES: usize = 32;
/// This limit and `HASHES_MAX` bound the work per item, even if the string's headers are forged.
const LAYERS_MAX: usize = 128;
const HASHES_MAX: u64 = 128;

/// The parameters that a filter is created with, apart from its initial capacity.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Settings {
    /// The false positive rate of all layers together.
    pub(crate) error: f64,
    /// Each layer's error rate is the previous layer's rate times this factor.
    pub(crate) tightening: f64,
    /// Each layer's capacity is the previous layer's capacity times this factor. 0 if the filter does not scale.
    pub(crate) expansion: u64,
    pub(crate) seed: [u64; 2],
}

/// A filter's settings and layer headers. The bits stay in the string.
#[derive(Clone, Debug)]
pub(crate) struct Filter {
    pub(crate) settings: Settings,
    full_layers: Vec<Layer>,
    /// The layer that new items are added to.
    last: Layer,
}

#[derive(Clone, Copy, Debug)]
struct Layer {
    /// The offset of the layer's header in the string.
    at: usize,
    items: u64,
    capacity: u64,
    hashes: u64,
    /// The size in bytes of the bit array that follows the header.
    bytes: usize,
}

/// The reason why a filter cannot add another layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GrowthLimit {
    NonScaling,
    Bytes,
    /// There would be too many layers, or the error rate would need too many hashes.
    Work,
}

/// A callback that writes bytes into the filter's string at an offset. If the string is shorter than the offset, the
/// gap is filled with zeros.
pub(crate) type Splice<'a> = &'a mut dyn FnMut(usize, &[u8]);

impl Settings {
    pub(crate) const DEFAULT: Self = Self { error: 0.01, tightening: 0.5, expansion: 2, seed: [0; 2] };

    pub(crate) fn seed_of(secret: &[u8]) -> [u64; 2] {
        [0, 1].map(|half| sip::<1, 3>([0, half], secret))
    }

    /// The layers' error rates form a geometric series whose sum is the filter's error rate.
    fn error_of_layer(&self, number: usize) -> f64 {
        let first = if self.expansion == 0 { self.error } else { self.error * (1.0 - self.tightening) };
        (0..number).fold(first, |error, _| error * self.tightening)
    }
}

/// Whether `number` is valid as an error rate or as a tightening ratio.
pub(crate) fn is_ratio(number: f64) -> bool {
    0.0 < number && number < 1.0
}

impl Filter {
    pub(crate) fn new(settings: Settings, capacity: u64, bytes_max: usize) -> Result<Self, GrowthLimit> {
        let last = Layer::new(HEADER_BYTES, capacity, settings.error_of_layer(0), bytes_max)?;
        Ok(Self { settings, full_layers: Vec::new(), last })
    }

    /// Parses a filter. Returns `None` if the string is not a filter of this layout version.
    pub(crate) fn read(string: &[u8]) -> Option<Self> {
        let [error, tightening, expansion, k0, k1] = read_words(string.strip_prefix(&MAGIC)?)?;
        let error = f64::from_bits(error);
        let tightening = f64::from_bits(tightening);
        let mut full_layers = Vec::new();
        let mut last = Layer::read(string, HEADER_BYTES)?;
        while last.end() < string.len() && full_layers.len() + 1 < LAYERS_MAX {
            full_layers.push(last);
            last = Layer::read(string, last.end())?;
        }
        let settings = Settings { error, tightening, expansion, seed: [k0, k1] };
        (last.end() == string.len() && is_ratio(error) && is_ratio(tightening)).then_some(Self {
            settings,
            full_layers,
            last,
        })
    }

    /// Writes a new filter to a key that does not exist yet.
    pub(crate) fn write_new(&self, splice: Splice<'_>) {
        let Settings { error, tightening, expansion, seed: [k0, k1] } = self.settings;
        self.write_last_layer(splice);
        let header = [u64::from_le_bytes(MAGIC), error.to_bits(), tightening.to_bits(), expansion, k0, k1];
        splice(0, header.map(u64::to_le_bytes).as_flattened());
    }

    /// Writes the layer that [`grow`](Self::grow) has added. Only the header and the last byte are written, since
    /// `splice` fills the gap with zeros.
    pub(crate) fn write_last_layer(&self, splice: Splice<'_>) {
        let Layer { at, items, capacity, hashes, bytes } = self.last;
        splice(self.last.end() - 1, &[0]);
        splice(at, [items, capacity, hashes, bytes as u64].map(u64::to_le_bytes).as_flattened());
    }

    pub(crate) fn hash(&self, item: &[u8]) -> u64 {
        sip::<1, 3>(self.settings.seed, item)
    }

    pub(crate) fn contains(&self, string: &[u8], hash: u64) -> bool {
        let is_set = |(at, mask): (usize, u8)| string.get(at).is_some_and(|byte| byte & mask != 0);
        // Check the later layers first, since they hold more items.
        self.layers().rev().any(|layer| layer.bits_of(hash).all(is_set))
    }

    /// The bits to set for a new item, each as an offset in the string and a mask.
    pub(crate) fn bits_of(&self, hash: u64) -> impl Iterator<Item = (usize, u8)> + use<> {
        self.last.bits_of(hash)
    }

    /// Counts a new item. The filter must not be full.
    pub(crate) fn count_item(&mut self, splice: Splice<'_>) {
        self.last.items += 1;
        splice(self.last.at, &self.last.items.to_le_bytes());
    }

    pub(crate) fn is_full(&self) -> bool {
        self.last.items >= self.last.capacity
    }

    pub(crate) fn grow(&mut self, bytes_max: usize) -> Result<(), GrowthLimit> {
        let number = self.layer_count();
        if self.settings.expansion == 0 {
            return Err(GrowthLimit::NonScaling);
        }
        if number == LAYERS_MAX {
            return Err(GrowthLimit::Work);
        }
        let capacity = self.last.capacity.saturating_mul(self.settings.expansion);
        let next = Layer::new(self.last.end(), capacity, self.settings.error_of_layer(number), bytes_max)?;
        self.full_layers.push(std::mem::replace(&mut self.last, next));
        Ok(())
    }

    /// Returns a copy of the filter grown to at least `capacity`, and the limit that stopped it earlier, if any.
    pub(crate) fn grown_to(&self, capacity: u64, bytes_max: usize) -> (Self, Option<GrowthLimit>) {
        let mut grown = self.clone();
        let mut limit = None;
        while limit.is_none() && grown.capacity() < capacity {
            limit = grown.grow(bytes_max).err();
        }
        (grown, limit)
    }

    pub(crate) fn capacity(&self) -> u64 {
        self.layers().map(|layer| layer.capacity).sum()
    }

    pub(crate) fn items(&self) -> u64 {
        self.layers().map(|layer| layer.items).sum()
    }

    /// The largest number of bits that an item sets in any layer.
    pub(crate) fn hashes_max(&self) -> usize {
        self.layers().map(|layer| layer.hashes as usize).max().unwrap_or(0)
    }

    pub(crate) fn layer_count(&self) -> usize {
        self.full_layers.len() + 1
    }

    pub(crate) fn bytes(&self) -> usize {
        self.last.end()
    }

    fn layers(&self) -> impl DoubleEndedIterator<Item = &Layer> {
        self.full_layers.iter().chain([&self.last])
    }
}

impl Layer {
    fn new(at: usize, capacity: u64, error: f64, bytes_max: usize) -> Result<Self, GrowthLimit> {
        let error = error.min(0.5);
        let hashes = (-error.log2()).round();
        if hashes > HASHES_MAX as f64 {
            return Err(GrowthLimit::Work);
        }
        // An item that is a false positive is not counted, so a full layer has received more items than its count
        // shows. Adding 1 corrects the usual sizing formula, which is too optimistic for small capacities.
        let added = capacity as f64 / (1.0 - error) + 1.0;
        let bits = -hashes * added / (1.0 - error.powf(hashes.recip())).ln();
        let bytes = ((bits / 64.0).ceil() as usize).saturating_mul(8);
        if bytes > bytes_max.saturating_sub(at + LAYER_HEADER_BYTES) {
            return Err(GrowthLimit::Bytes);
        }
        Ok(Self { at, items: 0, capacity, hashes: hashes as u64, bytes })
    }

    fn read(string: &[u8], at: usize) -> Option<Self> {
        let (header, rest) = string.get(at..)?.split_at_checked(LAYER_HEADER_BYTES)?;
        let [items, capacity, hashes, bytes] = read_words(header)?;
        let bytes = usize::try_from(bytes).ok().filter(|bytes| *bytes <= rest.len())?;
        // Each item takes at least one bit, so the sum of valid capacities cannot overflow.
        let is_valid =
            (1..=8 * bytes as u64).contains(&capacity) && items <= capacity && (1..=HASHES_MAX).contains(&hashes);
        is_valid.then_some(Self { at, items, capacity, hashes, bytes })
    }

    fn end(&self) -> usize {
        self.at + LAYER_HEADER_BYTES + self.bytes
    }

    /// Derives each bit position independently with SplitMix64. Double hashing, with its fixed stride, would not reach
    /// low error rates in small layers.
    fn bits_of(self, hash: u64) -> impl Iterator<Item = (usize, u8)> {
        (1..=self.hashes).map(move |step| {
            let mixed = hash.wrapping_add(step.wrapping_mul(0x9e37_79b9_7f4a_7c15));
            let mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
            let bit = (u128::from(mixed ^ mixed >> 31) * 8 * self.bytes as u128) >> 64;
            (self.at + LAYER_HEADER_BYTES + (bit / 8) as usize, 1 << (bit % 8))
        })
    }
}

fn read_words<const N: usize>(bytes: &[u8]) -> Option<[u64; N]> {
    Some(bytes.as_chunks::<8>().0.first_chunk::<N>()?.map(u64::from_le_bytes))
}
