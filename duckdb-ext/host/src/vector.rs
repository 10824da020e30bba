//! One column of a data chunk, written value by value in the form that its type stores.

#![allow(unsafe_code)]

use std::ffi::c_void;
use std::{ptr, slice};

use libduckdb_sys as ffi;

use super::allocation::{assign_string, reserve_list};
use super::owned::{LogicalType, take_text};
use maniac_model::schema::{Cell, ColumnType, Element};

/// How a column's vector stores its values.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Storage {
    Bool,
    I16,
    I32,
    I64,
    I128,
    Uuid,
    F64,
    Text,
    List(Element),
}

/// The maximum length of a string that DuckDB stores inline, in bytes.
const INLINED: usize = 12;

/// The inline layout of `duckdb_string_t`, padded with zeroes.
#[repr(C)]
#[derive(Clone, Copy)]
pub(super) struct Inlined {
    length: u32,
    bytes: [u8; INLINED],
}

impl Inlined {
    /// Returns `None` if the text is too long to be stored inline.
    #[inline(always)]
    fn new(text: &[u8]) -> Option<Inlined> {
        let mut bytes = [0; INLINED];
        bytes.get_mut(..text.len())?.copy_from_slice(text);
        Some(Inlined {
            length: text.len() as u32,
            bytes,
        })
    }
}

/// The out-of-line layout of `duckdb_string_t`: a prefix and a pointer.
#[repr(C)]
#[derive(Clone, Copy)]
struct Pointed {
    length: u32,
    prefix: [u8; 4],
    bytes: *const u8,
}

const _: () = assert!(size_of::<Inlined>() == size_of::<ffi::duckdb_string_t>());
const _: () = assert!(size_of::<Pointed>() == size_of::<ffi::duckdb_string_t>());

/// Rows of a column of texts.
pub struct ShortTexts<'c>(pub(super) &'c mut [Inlined]);

impl ShortTexts<'_> {
    /// Stores the string inline. Returns false if it is too long.
    #[inline(always)]
    pub fn put(&mut self, row: usize, text: &[u8]) -> bool {
        match Inlined::new(text) {
            Some(inlined) => {
                self.0[row] = inlined;
                true
            }
            None => false,
        }
    }
}

/// A vector of a chunk with its buffers looked up, valid until the chunk is reset or destroyed.
pub(super) struct ColumnVector {
    vector: ffi::duckdb_vector,
    data: *mut c_void,
    /// The validity mask. It stays null until a NULL is written, which DuckDB reads as all valid.
    validity: *mut u64,
    storage: Storage,
}

impl ColumnVector {
    /// # Safety
    /// `vector` is a live vector whose elements are stored as `storage`; it outlives what is
    /// returned.
    pub(super) unsafe fn new(vector: ffi::duckdb_vector, storage: Storage) -> ColumnVector {
        // SAFETY: guaranteed by the caller.
        let data = unsafe { ffi::duckdb_vector_get_data(vector) };
        ColumnVector {
            vector,
            data,
            validity: ptr::null_mut(),
            storage,
        }
    }

    pub(super) fn storage(&self) -> Storage {
        self.storage
    }

    /// Initializes the first `rows` rows of a string vector to empty strings.
    ///
    /// # Safety
    /// The rows are within the vector's capacity, and the vector is alive.
    pub(super) unsafe fn clear_texts(&mut self, rows: usize) {
        if self.storage == Storage::Text {
            // SAFETY: guaranteed by the caller; all zeroes represent an empty inline string.
            unsafe { self.data.cast::<Inlined>().write_bytes(0, rows) };
        }
    }

    /// Writes one cell. Returns false if the cell does not match the column's storage type.
    ///
    /// # Safety
    /// `row` is within the vector's capacity, and the vector is alive.
    #[inline(always)]
    pub(super) unsafe fn write(&mut self, row: usize, cell: &Cell<'_>) -> bool {
        // SAFETY: guaranteed by the caller: each arm writes an element of the size that its storage
        // has.
        unsafe {
            let data = self.data;
            match (self.storage, cell) {
                // A NULL list also gets an empty entry, so that its slot holds a valid range.
                (Storage::List(element), Cell::Null) => {
                    self.write_list(row, element, &[]);
                    self.write_null(row);
                }
                (Storage::List(element), Cell::Bytes(bytes))
                    if bytes.len().is_multiple_of(element.size()) =>
                {
                    self.write_list(row, element, bytes);
                }
                (_, Cell::Null) => self.write_null(row),
                (Storage::Bool, Cell::Bool(value)) => data.cast::<bool>().add(row).write(*value),
                (Storage::I64, Cell::Integer(value)) => data.cast::<i64>().add(row).write(*value),
                (Storage::F64, Cell::Double(value)) => data.cast::<f64>().add(row).write(*value),
                (Storage::I32, Cell::Integer(value)) => match i32::try_from(*value) {
                    Ok(value) => data.cast::<i32>().add(row).write(value),
                    Err(_) => return false,
                },
                (Storage::I16, Cell::Integer(value)) => match i16::try_from(*value) {
                    Ok(value) => data.cast::<i16>().add(row).write(value),
                    Err(_) => return false,
                },
                (Storage::I128, Cell::Wide(value)) => {
                    data.cast::<i128>().add(row).write_unaligned(*value)
                }
                // DuckDB keeps a UUID with its top bit flipped, so that signed comparison sorts it
                // as text does.
                (Storage::Uuid, Cell::Wide(value)) => {
                    data.cast::<i128>()
                        .add(row)
                        .write_unaligned(*value ^ i128::MIN);
                }
                (Storage::Text, Cell::Bytes(bytes)) => match Inlined::new(bytes) {
                    Some(inlined) => data.cast::<Inlined>().add(row).write(inlined),
                    None => assign_string(self.vector, row, bytes),
                },
                _ => return false,
            }
        }
        true
    }

    /// Appends the elements to the list's child vector, and points the row at them.
    ///
    /// # Safety
    /// As for `write`. The vector is a list of `element`, and `bytes` holds whole elements.
    unsafe fn write_list(&mut self, row: usize, element: Element, bytes: &[u8]) {
        // The elements are little-endian, and are copied without conversion.
        const { assert!(cfg!(target_endian = "little")) };
        // SAFETY: guaranteed by the caller. The child's buffer is looked up after it has grown.
        unsafe {
            let offset = ffi::duckdb_list_vector_get_size(self.vector);
            let length = (bytes.len() / element.size()) as u64;
            reserve_list(self.vector, offset + length);
            ffi::duckdb_list_vector_set_size(self.vector, offset + length);
            let child = ffi::duckdb_vector_get_data(ffi::duckdb_list_vector_get_child(self.vector))
                .cast::<u8>();
            ptr::copy_nonoverlapping(
                bytes.as_ptr(),
                child.add(offset as usize * element.size()),
                bytes.len(),
            );
            self.data
                .cast::<ffi::duckdb_list_entry>()
                .add(row)
                .write(ffi::duckdb_list_entry { offset, length });
        }
    }

    /// # Safety
    /// As for `write`.
    unsafe fn write_null(&mut self, row: usize) {
        // SAFETY: guaranteed by the caller; the mask has a bit for each row of the vector's
        // capacity.
        unsafe {
            if self.validity.is_null() {
                ffi::duckdb_vector_ensure_validity_writable(self.vector);
                self.validity = ffi::duckdb_vector_get_validity(self.vector);
            }
            ffi::duckdb_validity_set_row_invalid(self.validity, row as u64);
        }
    }

    /// Writes several strings with one allocation. `joined` is their concatenation, and `rows`
    /// holds each one's row and length. Returns false if a string is short enough to be inline, if
    /// the lengths do not add up, or if the total exceeds `u32`.
    ///
    /// # Safety
    /// The rows are within the vector's capacity, and the vector is alive.
    pub(super) unsafe fn write_joined(&mut self, rows: &[(usize, usize)], joined: &[u8]) -> bool {
        let Some((first, _)) = rows.first() else {
            return joined.is_empty();
        };
        let are_all_long = rows.iter().all(|(_, length)| *length > INLINED);
        let total_length: usize = rows.iter().map(|(_, length)| length).sum();
        let is_consistent = total_length == joined.len() && u32::try_from(total_length).is_ok();
        if self.storage != Storage::Text || !are_all_long || !is_consistent {
            return false;
        }

        // SAFETY: guaranteed by the caller. DuckDB stores a string longer than `INLINED` as
        // `Pointed`, in a buffer that lives as long as the vector's content. Each string lies
        // within that buffer, since their lengths add up to `joined`'s.
        unsafe {
            let strings = self.data.cast::<Pointed>();
            // Let DuckDB copy all strings as the first row's, then point each row at its part.
            assign_string(self.vector, *first, joined);
            let heap = strings.add(*first).read().bytes;
            let mut start = 0;
            for (row, length) in rows {
                let text = &joined[start..start + length];
                // DuckDB keeps the first four bytes beside the pointer, for fast comparisons.
                let prefix = [text[0], text[1], text[2], text[3]];
                strings.add(*row).write(Pointed {
                    length: *length as u32,
                    prefix,
                    bytes: heap.add(start),
                });
                start += length;
            }
        }
        true
    }

    /// Returns `rows` elements of the vector as a slice, starting at row `first`.
    ///
    /// # Safety
    /// The rows are within the vector's capacity, its elements are of the type `T`, and the vector
    /// is alive.
    pub(super) unsafe fn elements<T>(&mut self, first: usize, rows: usize) -> &mut [T] {
        // SAFETY: guaranteed by the caller. DuckDB allocates one element for each row of the
        // capacity, and any bit pattern is valid for the types that callers use as `T`.
        unsafe { slice::from_raw_parts_mut(self.data.cast::<T>().add(first), rows) }
    }
}

/// Returns the DuckDB type of a mirror's column.
pub(super) fn logical_type_of(column: ColumnType) -> LogicalType {
    let id = match column {
        ColumnType::Boolean => ffi::DUCKDB_TYPE_DUCKDB_TYPE_BOOLEAN,
        ColumnType::BigInt => ffi::DUCKDB_TYPE_DUCKDB_TYPE_BIGINT,
        ColumnType::HugeInt => ffi::DUCKDB_TYPE_DUCKDB_TYPE_HUGEINT,
        ColumnType::Double => ffi::DUCKDB_TYPE_DUCKDB_TYPE_DOUBLE,
        ColumnType::Decimal { .. } => ffi::DUCKDB_TYPE_DUCKDB_TYPE_DECIMAL,
        ColumnType::Varchar | ColumnType::Untyped | ColumnType::Json => {
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_VARCHAR
        }
        ColumnType::Blob | ColumnType::Wkb => ffi::DUCKDB_TYPE_DUCKDB_TYPE_BLOB,
        ColumnType::Date => ffi::DUCKDB_TYPE_DUCKDB_TYPE_DATE,
        ColumnType::Time => ffi::DUCKDB_TYPE_DUCKDB_TYPE_TIME,
        ColumnType::Timestamp | ColumnType::CoreDataTime => ffi::DUCKDB_TYPE_DUCKDB_TYPE_TIMESTAMP,
        ColumnType::TimestampTz | ColumnType::CoreDataTimeTz => {
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_TIMESTAMP_TZ
        }
        ColumnType::Uuid => ffi::DUCKDB_TYPE_DUCKDB_TYPE_UUID,
        // This is the type of the elements, which is wrapped in a list below.
        ColumnType::Vector(Element::Float) => ffi::DUCKDB_TYPE_DUCKDB_TYPE_FLOAT,
        ColumnType::Vector(Element::TinyInt) => ffi::DUCKDB_TYPE_DUCKDB_TYPE_TINYINT,
    };
    // SAFETY: the guard owns the new type. JSON is a VARCHAR with that alias.
    unsafe {
        let logical = match column {
            ColumnType::Decimal { width, scale } => ffi::duckdb_create_decimal_type(width, scale),
            ColumnType::Vector(_) => {
                let element = LogicalType(ffi::duckdb_create_logical_type(id));
                ffi::duckdb_create_list_type(element.0)
            }
            _ => ffi::duckdb_create_logical_type(id),
        };
        if column == ColumnType::Json {
            ffi::duckdb_logical_type_set_alias(logical, c"JSON".as_ptr());
        }
        LogicalType(logical)
    }
}

/// Converts a DuckDB type to a mirror's column type, if there is one.
///
/// # Safety
/// `logical` is a live logical type.
pub(super) unsafe fn column_type_of(logical: ffi::duckdb_logical_type) -> Option<ColumnType> {
    // SAFETY: guaranteed by the caller; DuckDB gives an alias to free, or null, and a DECIMAL has a
    // width and a scale.
    unsafe {
        Some(match ffi::duckdb_get_type_id(logical) {
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_BOOLEAN => ColumnType::Boolean,
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_BIGINT => ColumnType::BigInt,
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_HUGEINT => ColumnType::HugeInt,
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_DOUBLE => ColumnType::Double,
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_DECIMAL => ColumnType::Decimal {
                width: ffi::duckdb_decimal_width(logical),
                scale: ffi::duckdb_decimal_scale(logical),
            },
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_VARCHAR => {
                let alias = take_text(ffi::duckdb_logical_type_get_alias(logical));
                if alias.as_deref() == Some("JSON") {
                    ColumnType::Json
                } else {
                    ColumnType::Varchar
                }
            }
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_BLOB => ColumnType::Blob,
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_DATE => ColumnType::Date,
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_TIME => ColumnType::Time,
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_TIMESTAMP => ColumnType::Timestamp,
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_TIMESTAMP_TZ => ColumnType::TimestampTz,
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_UUID => ColumnType::Uuid,
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_LIST => ColumnType::Vector(element_of(logical)?),
            _ => return None,
        })
    }
}

/// Returns the layout of a type's values, or `None` if `ColumnVector` cannot write them.
///
/// # Safety
/// `logical` is a live logical type.
pub(super) unsafe fn storage_of(logical: ffi::duckdb_logical_type) -> Option<Storage> {
    // SAFETY: guaranteed by the caller.
    let id = unsafe { ffi::duckdb_get_type_id(logical) };
    Some(match id {
        ffi::DUCKDB_TYPE_DUCKDB_TYPE_BOOLEAN => Storage::Bool,
        ffi::DUCKDB_TYPE_DUCKDB_TYPE_INTEGER | ffi::DUCKDB_TYPE_DUCKDB_TYPE_DATE => Storage::I32,
        ffi::DUCKDB_TYPE_DUCKDB_TYPE_BIGINT
        | ffi::DUCKDB_TYPE_DUCKDB_TYPE_TIME
        | ffi::DUCKDB_TYPE_DUCKDB_TYPE_TIMESTAMP
        | ffi::DUCKDB_TYPE_DUCKDB_TYPE_TIMESTAMP_TZ => Storage::I64,
        ffi::DUCKDB_TYPE_DUCKDB_TYPE_HUGEINT => Storage::I128,
        ffi::DUCKDB_TYPE_DUCKDB_TYPE_DOUBLE => Storage::F64,
        ffi::DUCKDB_TYPE_DUCKDB_TYPE_VARCHAR | ffi::DUCKDB_TYPE_DUCKDB_TYPE_BLOB => Storage::Text,
        ffi::DUCKDB_TYPE_DUCKDB_TYPE_UUID => Storage::Uuid,
        // SAFETY: the type is a list.
        ffi::DUCKDB_TYPE_DUCKDB_TYPE_LIST => Storage::List(unsafe { element_of(logical) }?),
        // DuckDB stores a DECIMAL in the smallest integer that holds its number of digits.
        // SAFETY: the type is a DECIMAL, which has a width.
        ffi::DUCKDB_TYPE_DUCKDB_TYPE_DECIMAL => match unsafe { ffi::duckdb_decimal_width(logical) }
        {
            0..=4 => Storage::I16,
            5..=9 => Storage::I32,
            10..=18 => Storage::I64,
            _ => Storage::I128,
        },
        _ => return None,
    })
}

/// Returns the type of a list's elements, or `None` if no mirror has such a list.
///
/// # Safety
/// `list` is a live list type.
unsafe fn element_of(list: ffi::duckdb_logical_type) -> Option<Element> {
    // SAFETY: guaranteed by the caller; the guard owns the child type.
    unsafe {
        let child = LogicalType(ffi::duckdb_list_type_child_type(list));
        match ffi::duckdb_get_type_id(child.0) {
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_FLOAT => Some(Element::Float),
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_TINYINT => Some(Element::TinyInt),
            _ => None,
        }
    }
}
