package raftmq.classic;

import java.io.ByteArrayOutputStream;
import java.io.PrintStream;
import java.lang.reflect.Method;
import java.nio.charset.StandardCharsets;
import java.util.Arrays;
import org.apache.commons.cli.CommandLine;
import org.apache.commons.cli.Options;
import org.apache.commons.cli.PosixParser;
import org.apache.rocketmq.common.MixAll;
import org.apache.rocketmq.remoting.RPCHook;
import org.apache.rocketmq.tools.command.MQAdminStartup;
import org.apache.rocketmq.tools.command.SubCommand;

/** Runs {@code mqadmin} commands in this process, which avoids starting a JVM for each. */
final class Admin {
    private Admin() {
    }

    /** Runs a command and returns its standard output. */
    static synchronized String run(String nameServer, String[] args, RPCHook signing) throws Exception {
        MQAdminStartup.initCommand();
        Method find = MQAdminStartup.class.getDeclaredMethod("findSubCommand", String.class);
        find.setAccessible(true);
        // Create a new instance, because some subcommands can be used only once.
        SubCommand command = (SubCommand) find.invoke(null, args[0]).getClass().getConstructor().newInstance();
        Options options = command.buildCommandlineOptions(new Options());
        CommandLine line = new PosixParser().parse(options, Arrays.copyOfRange(args, 1, args.length));
        System.setProperty(MixAll.NAMESRV_ADDR_PROPERTY, nameServer);
        ByteArrayOutputStream printed = new ByteArrayOutputStream();
        PrintStream before = System.out;
        System.setOut(new PrintStream(printed, true, StandardCharsets.UTF_8));
        try {
            command.execute(line, options, signing);
        } finally {
            System.setOut(before);
        }
        return printed.toString(StandardCharsets.UTF_8);
    }
}
