//! A program with a leafnode inside: it opens no port, and prints what the hub's clients publish on
//! `greet.*`. docs/embedding.md has the commands.

use nats_server::embed::{Builder, Config};
use std::error::Error;
use std::io::{BufRead, BufReader, Read, Write};

fn main() -> Result<(), Box<dyn Error>> {
    let hub = std::env::args().nth(1).ok_or("usage: leafnode <URL of the hub's leafnode port>")?;
    let config = Config::from_text(&format!("leafnodes {{ remotes: [{{ url: {hub:?} }}] }}"))?;
    let server = Builder::new(config)
        .without_client_port()
        .log(|level, message| eprintln!("nats {level:?}: {message}"))
        .start()?;

    let mut output = server.connect()?;
    let mut input = BufReader::new(output.try_clone()?);
    output.write_all(b"CONNECT {\"verbose\":false}\r\nSUB greet.* 1\r\n")?;
    let mut line = String::new();
    while input.read_line(&mut line)? > 0 {
        match line.split_ascii_whitespace().collect::<Vec<_>>()[..] {
            ["PING"] => output.write_all(b"PONG\r\n")?,
            ["MSG", subject, .., size] => {
                let mut payload = vec![0; size.parse()?];
                input.read_exact(&mut payload)?;
                println!("{subject}: {}", String::from_utf8_lossy(&payload));
            }
            _ => {}
        }
        line.clear();
    }
    Ok(())
}
