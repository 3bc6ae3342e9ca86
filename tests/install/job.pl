# Counts through a TCP connection to itself. Perl is the one interpreter of a minimal Debian.
use strict;
use Socket;

my $address = sockaddr_in(4000, INADDR_LOOPBACK);
socket(my $listener, AF_INET, SOCK_STREAM, 0) && socket(my $near, AF_INET, SOCK_STREAM, 0) or die $!;
bind($listener, $address) && listen($listener, 1) && connect($near, $address) or die $!;
accept(my $far, $listener) or die $!;
my $ballast = join "", map { pack "N", $_ } 1 .. 500_000;
my $sum = unpack "%32N*", $ballast;
for (my $step = 1; ; $step++) {
    syswrite $near, "$step\n";
    select undef, undef, undef, 0.2;
    <$far> == $step && unpack("%32N*", $ballast) == $sum or die "damaged";
    mkdir "alive";
}
