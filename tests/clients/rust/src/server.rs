//! A server process for the checks, and raw connections to it.

use rig::ServerProcess;
use std::io;
use std::process::Command;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::block_in_place;
use tokio::time::{sleep, timeout};

/// The timeout for each expected event.
pub const STEP: Duration = Duration::from_secs(15);

/// Anything that makes a scenario fail.
pub type Failure = Box<dyn std::error::Error + Send + Sync>;

/// A server with its own port, which stays the same after a restart. Dropping the value kills the
/// server.
pub struct Server {
    args: Vec<String>,
    pub port: i32,
    pub monitor_port: u16,
    process: Option<ServerProcess>,
}

impl Server {
    /// Starts a server with these arguments.
    pub async fn start(args: &[&str]) -> Result<Server, Failure> {
        let args = args.iter().map(|&a| a.to_owned()).collect();
        let mut server = Server { args, port: -1, monitor_port: 0, process: None };
        server.start_again().await?;
        Ok(server)
    }

    /// Runs the process and waits until it says that it is ready.
    pub async fn start_again(&mut self) -> Result<(), Failure> {
        let mut command = Command::new(std::env::var("NATS_SERVER_BIN")?);
        command.args(["-a", "127.0.0.1"]).args(&self.args).args(["-p", &self.port.to_string()]);
        let process = ServerProcess::spawn(&mut command)?;
        block_in_place(|| process.wait_for_log("Server is ready"))?;
        for line in process.log_lines_after(0) {
            let port = line.rsplit(':').next();
            if line.contains("Listening for client connections on ") {
                self.port = port.ok_or("no port")?.parse()?;
            } else if line.contains("Starting http monitor on ") {
                self.monitor_port = port.ok_or("no port")?.parse()?;
            }
        }
        self.process = Some(process);
        Ok(())
    }

    /// Ends the server at once, as a crash would.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Stops the server gracefully, as an operator would.
    pub async fn stop(&mut self) -> Result<(), Failure> {
        let mut process = self.process.take().ok_or("no process")?;
        process.signal("TERM")?;
        let end = async {
            while process.try_wait()?.is_none() {
                sleep(Duration::from_millis(10)).await;
            }
            Ok(())
        };
        timeout(STEP, end).await?
    }

    /// Puts the server into lame duck mode.
    pub fn lame_duck(&self) -> Result<(), Failure> {
        Ok(self.process.as_ref().ok_or("no process")?.signal("USR2")?)
    }

    /// Where clients connect.
    pub fn url(&self) -> String {
        format!("nats://127.0.0.1:{}", self.port)
    }

    /// Sends bytes to the client port and returns what comes back until the server closes.
    pub async fn raw(&self, data: &str) -> Result<String, Failure> {
        talk(u16::try_from(self.port)?, data).await
    }

    /// The answer of the monitoring port.
    pub async fn monitor(&self, path: &str) -> Result<String, Failure> {
        talk(self.monitor_port, &format!("GET {path} HTTP/1.0\r\n\r\n")).await
    }
}

async fn talk(port: u16, data: &str) -> Result<String, Failure> {
    let exchange = async {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
        stream.write_all(data.as_bytes()).await?;
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await?;
        io::Result::Ok(String::from_utf8_lossy(&answer).into_owned())
    };
    Ok(timeout(STEP, exchange).await??)
}
