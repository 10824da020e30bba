//! Maps SQLite's declared types to DuckDB types.

use std::fmt;
use std::str::FromStr;

use super::decimal::MAX_WIDTH;
use super::vector::Element;
use maniac_sql::SqlPart;
use maniac_sqlite_format::Generated;

/// The geometry types of GeoPackage and SpatiaLite, without the prefix `MULTI`.
const GEOMETRIES: [&str; 14] = [
    "GEOMETRY",
    "POINT",
    "LINESTRING",
    "POLYGON",
    "GEOMETRYCOLLECTION",
    "GEOMCOLLECTION",
    "CIRCULARSTRING",
    "COMPOUNDCURVE",
    "CURVEPOLYGON",
    "CURVE",
    "SURFACE",
    "POLYHEDRALSURFACE",
    "TIN",
    "TRIANGLE",
];

/// Types that mirrors use. Every value of SQLite fits VARCHAR.
///
/// A new type must be added wherever `Uuid` or `"uuid"` occurs. A default applies to it without a
/// warning in these files of duckdb-ext/: `host/src/vector_copy.rs`, `translate/src/table.rs`,
/// `sink/src/native/in_place.rs` and `views/src/plan/affected_keys.rs`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[allow(missing_docs, reason = "the variants are named after DuckDB's types")]
pub enum ColumnType {
    Boolean,
    BigInt,
    HugeInt,
    Double,
    Decimal {
        width: u8,
        scale: u8,
    },
    #[default]
    Varchar,
    /// A VARCHAR that refuses numbers, so that the first one makes the mirror choose a type.
    Untyped,
    Blob,
    /// A BLOB that holds a GeoPackage geometry as well-known binary, and other blobs unchanged.
    Wkb,
    Date,
    Time,
    Timestamp,
    /// A TIMESTAMP whose numbers are seconds since 2001-01-01 UTC, as in Foundation's `NSDate`.
    CoreDataTime,
    /// An instant, which is read as a TIMESTAMP in UTC.
    TimestampTz,
    /// An instant, which is read as a [`ColumnType::CoreDataTime`].
    CoreDataTimeTz,
    Uuid,
    Json,
    /// A list, because DuckLake and Iceberg have no arrays of a fixed size.
    Vector(Element),
}

impl ColumnType {
    /// The declaration and the label of [`ColumnType::CoreDataTime`].
    pub const CORE_DATA_TIME: &str = "CORE DATA TIMESTAMP";
    const CORE_DATA_TIME_TZ: &str = "CORE DATA TIMESTAMPTZ";

    /// Returns the type for a declaration. Well-known names are matched first, and then SQLite's
    /// affinity rules apply (datatype3.html, section 3.1). An unknown name, such as `STRING`, gives
    /// `Untyped`, as no name does.
    pub fn of_declared(declared: &str) -> ColumnType {
        // A mirror marks the type of a generated column with this suffix, which does not affect its
        // values.
        let declared = declared.strip_suffix(Generated::SUFFIX).unwrap_or(declared);
        let upper = declared.trim().to_ascii_uppercase();
        if let Some(element) = Element::of_declared(&upper) {
            return ColumnType::Vector(element);
        }
        let (name, arguments) = match upper.split_once('(') {
            Some((name, rest)) => (name.trim(), rest.split(')').next().unwrap_or("")),
            None => (upper.as_str(), ""),
        };
        match name {
            "BOOLEAN" | "BOOL" => return ColumnType::Boolean,
            "DATE" => return ColumnType::Date,
            "TIME" => return ColumnType::Time,
            "DATETIME" | "TIMESTAMP" => return ColumnType::Timestamp,
            Self::CORE_DATA_TIME => return ColumnType::CoreDataTime,
            "JSON" | "JSONB" => return ColumnType::Json,
            "BINARY" | "VARBINARY" | "BYTEA" => return ColumnType::Blob,
            _ if GEOMETRIES.contains(&name.strip_prefix("MULTI").unwrap_or(name)) => {
                return ColumnType::Wkb;
            }
            "UUID" => return ColumnType::Uuid,
            "DECIMAL" | "NUMERIC" | "DEC" | "NUMBER" | "NUM" => return Self::decimal(arguments),
            _ => {}
        }

        let has = |part: &str| name.contains(part);
        if has("INT") {
            ColumnType::BigInt
        } else if has("CHAR") || has("CLOB") || has("TEXT") {
            ColumnType::Varchar
        } else if has("BLOB") {
            ColumnType::Blob
        } else if has("REAL") || has("FLOA") || has("DOUB") {
            ColumnType::Double
        } else {
            ColumnType::Untyped
        }
    }

    /// Returns the type that DuckDB sees, which differs only in the conversion of values.
    pub fn physical(self) -> ColumnType {
        match self {
            ColumnType::Untyped => ColumnType::Varchar,
            ColumnType::Wkb => ColumnType::Blob,
            ColumnType::CoreDataTime => ColumnType::Timestamp,
            ColumnType::CoreDataTimeTz => ColumnType::TimestampTz,
            other => other,
        }
    }

    /// Returns the type of instants that stands for a timestamp without a zone. Others stay.
    pub fn with_zone(self) -> ColumnType {
        match self {
            ColumnType::Timestamp => ColumnType::TimestampTz,
            ColumnType::CoreDataTime => ColumnType::CoreDataTimeTz,
            other => other,
        }
    }

    /// Reverses [`ColumnType::with_zone`]. Both types read and store values alike.
    #[inline(always)]
    pub fn without_zone(self) -> ColumnType {
        match self {
            ColumnType::TimestampTz => ColumnType::Timestamp,
            ColumnType::CoreDataTimeTz => ColumnType::CoreDataTime,
            other => other,
        }
    }

    /// Returns the name in a mirror's metadata, which no other type has.
    pub fn label(self) -> String {
        match self {
            ColumnType::Untyped => "ANY".into(),
            ColumnType::Wkb => "WKB".into(),
            ColumnType::CoreDataTime => Self::CORE_DATA_TIME.into(),
            ColumnType::CoreDataTimeTz => Self::CORE_DATA_TIME_TZ.into(),
            other => other.to_string(),
        }
    }

    /// Returns true for the types whose values are numbers in SQLite.
    pub fn is_number(self) -> bool {
        use ColumnType as T;
        matches!(
            self,
            T::Boolean | T::BigInt | T::HugeInt | T::Double | T::Decimal { .. }
        )
    }

    /// Returns true for the types that read a number as a point in time.
    pub fn is_temporal(self) -> bool {
        let plain = self.without_zone().physical();
        matches!(plain, ColumnType::Date | ColumnType::Timestamp)
    }

    /// Returns true if distinct SQLite values always remain distinct in this type.
    pub fn is_injective(self) -> bool {
        matches!(
            self,
            ColumnType::Boolean | ColumnType::BigInt | ColumnType::Blob
        )
    }

    /// Returns the declared DECIMAL(p, s), or DOUBLE if the precision is missing or unsupported.
    fn decimal(arguments: &str) -> ColumnType {
        let mut numbers = arguments.split(',').map(|n| n.trim().parse::<u8>());
        let (width, scale) = match (numbers.next(), numbers.next()) {
            (Some(Ok(width)), None) => (width, 0),
            (Some(Ok(width)), Some(Ok(scale))) => (width, scale),
            _ => return ColumnType::Double,
        };
        if (1..=MAX_WIDTH).contains(&width) && scale <= width {
            ColumnType::Decimal { width, scale }
        } else {
            ColumnType::Double
        }
    }
}

/// The type's name in DuckDB's SQL.
impl fmt::Display for ColumnType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ColumnType::Boolean => f.write_str("BOOLEAN"),
            ColumnType::BigInt => f.write_str("BIGINT"),
            ColumnType::HugeInt => f.write_str("HUGEINT"),
            ColumnType::Double => f.write_str("DOUBLE"),
            ColumnType::Decimal { width, scale } => write!(f, "DECIMAL({width},{scale})"),
            ColumnType::Varchar | ColumnType::Untyped => f.write_str("VARCHAR"),
            ColumnType::Blob | ColumnType::Wkb => f.write_str("BLOB"),
            ColumnType::Date => f.write_str("DATE"),
            ColumnType::Time => f.write_str("TIME"),
            ColumnType::Timestamp | ColumnType::CoreDataTime => f.write_str("TIMESTAMP"),
            ColumnType::TimestampTz | ColumnType::CoreDataTimeTz => {
                f.write_str("TIMESTAMP WITH TIME ZONE")
            }
            ColumnType::Uuid => f.write_str("UUID"),
            ColumnType::Json => f.write_str("JSON"),
            ColumnType::Vector(Element::Float) => f.write_str("FLOAT[]"),
            ColumnType::Vector(Element::TinyInt) => f.write_str("TINYINT[]"),
        }
    }
}

impl SqlPart for ColumnType {}

/// Reads what `Display` or `label` wrote.
impl FromStr for ColumnType {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        Ok(match text {
            "BOOLEAN" => ColumnType::Boolean,
            "BIGINT" => ColumnType::BigInt,
            "HUGEINT" => ColumnType::HugeInt,
            "DOUBLE" => ColumnType::Double,
            "VARCHAR" => ColumnType::Varchar,
            "ANY" => ColumnType::Untyped,
            "BLOB" => ColumnType::Blob,
            "WKB" => ColumnType::Wkb,
            "DATE" => ColumnType::Date,
            "TIME" => ColumnType::Time,
            "TIMESTAMP" => ColumnType::Timestamp,
            Self::CORE_DATA_TIME => ColumnType::CoreDataTime,
            "TIMESTAMP WITH TIME ZONE" => ColumnType::TimestampTz,
            Self::CORE_DATA_TIME_TZ => ColumnType::CoreDataTimeTz,
            "UUID" => ColumnType::Uuid,
            "JSON" => ColumnType::Json,
            "FLOAT[]" => ColumnType::Vector(Element::Float),
            "TINYINT[]" => ColumnType::Vector(Element::TinyInt),
            _ => {
                let arguments = text
                    .strip_prefix("DECIMAL(")
                    .and_then(|rest| rest.strip_suffix(')'))
                    .ok_or(())?;
                // `decimal` falls back to DOUBLE for invalid arguments, which is an error here.
                match Self::decimal(arguments) {
                    decimal @ ColumnType::Decimal { .. } => decimal,
                    _ => return Err(()),
                }
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn declared_types_become_what_users_expect() {
        let decimal = |width, scale| ColumnType::Decimal { width, scale };
        let table = [
            ("INTEGER", ColumnType::BigInt),
            ("int", ColumnType::BigInt),
            ("UNSIGNED BIG INT", ColumnType::BigInt),
            ("tinyint(1)", ColumnType::BigInt),
            ("REAL", ColumnType::Double),
            ("double precision", ColumnType::Double),
            ("FLOAT", ColumnType::Double),
            ("TEXT", ColumnType::Varchar),
            ("VARCHAR(255)", ColumnType::Varchar),
            ("NATIVE CHARACTER(70)", ColumnType::Varchar),
            ("CLOB", ColumnType::Varchar),
            ("BLOB", ColumnType::Blob),
            ("", ColumnType::Untyped),
            ("GENERATED ALWAYS", ColumnType::Untyped),
            ("DATE GENERATED ALWAYS", ColumnType::Date),
            ("DECIMAL(10,2) GENERATED ALWAYS", decimal(10, 2)),
            ("ANY", ColumnType::Untyped),
            ("STRING", ColumnType::Untyped),
            ("BOOLEAN", ColumnType::Boolean),
            ("DECIMAL(10,2)", decimal(10, 2)),
            ("decimal(10, 2)", decimal(10, 2)),
            ("NUMERIC(5)", decimal(5, 0)),
            ("NUMERIC", ColumnType::Double),
            ("DECIMAL(60,2)", ColumnType::Double),
            ("DECIMAL(4,9)", ColumnType::Double),
            ("DATE", ColumnType::Date),
            ("DATETIME", ColumnType::Timestamp),
            ("timestamp", ColumnType::Timestamp),
            ("TIME", ColumnType::Time),
            ("JSON", ColumnType::Json),
            ("UUID", ColumnType::Uuid),
            ("FLOATING POINT", ColumnType::BigInt),
            ("POINT", ColumnType::Wkb),
            ("MultiPolygon", ColumnType::Wkb),
            ("varbinary(16)", ColumnType::Blob),
            ("JSONB", ColumnType::Json),
        ];
        for (declared, expected) in table {
            assert_eq!(ColumnType::of_declared(declared), expected, "{declared}");
        }
    }

    #[test]
    fn names_are_read_back() {
        for declared in [
            "INT", "REAL", "TEXT", "BLOB", "BOOL", "DATE", "TIME", "DATETIME", "JSON", "UUID",
            "DEC(9,3)",
        ] {
            let column = ColumnType::of_declared(declared);
            assert_eq!(column.to_string().parse(), Ok(column));
        }
        assert_eq!("HUGEINT".parse(), Ok(ColumnType::HugeInt));
        assert_eq!("TINYINT".parse::<ColumnType>(), Err(()));
    }
}
