# Draws the resources of each server during a soak:
#
#   gnuplot -c tests/soak/plot.gnuplot target/soak/run/samples.csv >soak.svg
set terminal svg size 900,900 background "white" noenhanced
set datafile separator comma
set datafile columnheaders
set multiplot layout 4,1
set key outside right
set yrange [0:*]
set xlabel "minutes"

servers = system("tail -n +2 '" . ARG1 . "' | cut -d, -f2 | sort -u")
do for [resource in "memory_mib heap_mib descriptors disk_mib"] {
    set ylabel resource
    plot for [server in servers] ARG1 using (column("seconds") / 60):(strcol("server") eq server ? column(resource) : NaN) \
        with points pointtype 7 pointsize 0.2 title server
}
