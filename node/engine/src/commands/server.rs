//! Commands that access no data and depend only on their arguments.

use super::options::{int, is};
use super::{CommandError, CommandResult};
use crate::engine::Txn;
use crate::resp::{ReplyBuf, parse_double, parse_int};

pub(crate) fn echo(_: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, message] = args else { return Err(CommandError::Syntax) };
    reply.bulk(message);
    Ok(())
}

/// The maximum size of the picture that LOLWUT draws.
const PICTURE_COLUMNS_MAX: usize = 200;
const PICTURE_ROWS_MAX: usize = 100;
/// The number of iterations after which a point counts as part of the set.
const PICTURE_STEPS_MAX: usize = 50;

/// Draws a Julia set as ASCII art: the points that stay bounded when z² + c is iterated.
pub(crate) fn lolwut(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let invalid = || CommandError::Other("ERR Syntax error. Use: LOLWUT [columns rows] [real imaginary]");
    let rest = match args {
        [_, word, version, rest @ ..] if is(word, "VERSION") => {
            int(version)?;
            rest
        }
        [_, rest @ ..] => rest,
        [] => return Err(CommandError::Syntax),
    };
    let size = |text, max| parse_int(text).and_then(|size| usize::try_from(size).ok()).map(|size| size.clamp(1, max));
    let part = |text| parse_double(text).filter(|part| part.is_finite()).ok_or_else(invalid);
    let (columns, rows, constant) = match rest {
        [] => (80, 40, &[][..]),
        [columns, rows, constant @ ..] => (
            size(columns, PICTURE_COLUMNS_MAX).ok_or_else(invalid)?,
            size(rows, PICTURE_ROWS_MAX).ok_or_else(invalid)?,
            constant,
        ),
        _ => return Err(invalid()),
    };
    let (real, imaginary) = match constant {
        [] => {
            // Constants near this circle give interesting pictures.
            let angle = txn.rng().below(628) as f64 / 100.0;
            (0.7885 * angle.cos(), 0.7885 * angle.sin())
        }
        [real, imaginary] => (part(real)?, part(imaginary)?),
        _ => return Err(invalid()),
    };
    const LETTERS: &[u8] = b" .:-=+*%#@";
    let mut text = Vec::with_capacity((columns + 1) * rows + 100);
    for row in 0..rows {
        for column in 0..columns {
            let mut x = (column as f64 + 0.5) / columns as f64 * 3.2 - 1.6;
            let mut y = (row as f64 + 0.5) / rows as f64 * 2.4 - 1.2;
            let mut steps = 0;
            while steps < PICTURE_STEPS_MAX && x * x + y * y < 4.0 {
                (x, y) = (x * x - y * y + real, 2.0 * x * y + imaginary);
                steps += 1;
            }
            text.extend(LETTERS.get(steps * (LETTERS.len() - 1) / PICTURE_STEPS_MAX));
        }
        text.push(b'\n');
    }
    let version = env!("CARGO_PKG_VERSION");
    text.extend_from_slice(
        format!("The Julia set of {real:.2} {imaginary:+.2}i. Ringmaster ver. {version}\n").as_bytes(),
    );
    reply.verbatim("txt", &text);
    Ok(())
}
