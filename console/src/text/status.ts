// The code that the console shares with the status page of the monitoring port.
export * from "../../../src/services/monitor/status-views.js";
